"""The end of a batch's followed calls means that the batch is over."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse

from maxwell.errors import NodeError
from maxwell.node.http.batch_calls import BatchCalls


def lines(code, *, follow):
    app = JSONResponse({"code": code, "message": "the tasks are unavailable"}, 503)
    request = Request({"type": "http", "app": app, "path_params": {"name": "b"}})
    calls = BatchCalls(request, Path("/nonexistent"))
    status = SimpleNamespace(batch=SimpleNamespace(count=4), models=())

    async def read():
        return [line async for line in calls.lines(status, follow=follow)]

    return asyncio.run(read())


def test_following_fails_when_the_node_is_lost():
    with pytest.raises(NodeError, match="unavailable"):
        lines("MX2001", follow=True)


@pytest.mark.parametrize(("code", "follow"), [("MX2001", False), ("MX2002", True)])
def test_listing_and_a_forgotten_batch_end_with_a_gap(code, follow):
    (gap,) = lines(code, follow=follow)
    assert b"0 of the batch's 4 tasks" in gap
