"""A key whose grant has ended can no longer change the templates of that grant."""

import asyncio

import pytest
from starlette.requests import Request

from maxwell.errors import GrantError
from maxwell.node.e2b.callers import Caller
from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.node_calls import NodeCalls
from maxwell.node.e2b.settings import E2bSettings
from maxwell.node.e2b.template_control import TemplateControl
from maxwell.node.e2b.template_store import TemplateStore
from maxwell.node.http.responses import error_response


@pytest.mark.parametrize("path", ["/templates/tags", "/templates/{name:path}"])
def test_revoked_key_cannot_remove_a_template_or_tag(path, tmp_path, monkeypatch):
    """The root grant, which owns the templates, outlives a revoked sub-grant."""
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path))
    control = TemplateControl(TemplateStore(E2bSettings()), None, None)
    (remove,) = (route[2] for route in control.routes if route[:2] == ("DELETE", path))
    caller = Caller(NodeCalls(error_response(GrantError("grant was revoked")), "token"), "0" * 16)

    async def receive():
        return {"type": "http.request", "body": b'{"name": "tools", "tags": ["v1"]}'}

    request = Request({"type": "http", "headers": [], "path_params": {"name": "tools"}}, receive)
    with pytest.raises(E2bError, match="grant was revoked"):
        asyncio.run(remove(request, caller))
