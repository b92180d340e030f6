"""A key whose grant has ended can no longer see or change the templates of that grant."""

import asyncio

import pytest
from starlette.requests import Request

from maxwell.errors import GrantError
from maxwell.node.e2b.callers import Caller, Callers
from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.node_calls import NodeCalls
from maxwell.node.http.responses import error_response


@pytest.mark.parametrize("method", ["GET", "DELETE"])
@pytest.mark.parametrize("path", ["/templates/tools", "/v2/templates", "/snapshots"])
def test_revoked_key_is_refused(method, path):
    """The root grant, which owns the templates, outlives a revoked sub-grant."""
    caller = Caller(NodeCalls(error_response(GrantError("grant was revoked")), "token"), "0" * 16)
    request = Request({"type": "http", "method": method, "path": path, "path_params": {}})
    with pytest.raises(E2bError, match="grant was revoked"):
        asyncio.run(Callers.authorize(None, request, caller))
