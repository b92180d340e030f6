"""A request into a sandbox gets an answer, and no more access or memory than it is due."""

import asyncio
import gzip
from base64 import b64encode
from types import SimpleNamespace

import pytest
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.responses import Response

from maxwell.errors import ConfigError
from maxwell.node.e2b import file_transfer, watchers
from maxwell.node.e2b.connect_rpc import GuestRequest
from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.file_transfer import read_upload
from maxwell.node.e2b.guest_router import GuestRouter
from maxwell.node.e2b.node_calls import NodeCalls
from maxwell.node.e2b.sandbox import Record, Sandbox, sandbox_of
from maxwell.node.e2b.settings import E2bSettings
from maxwell.node.http.responses import encode, error_response
from maxwell.records.api.file_models import FileEvent
from maxwell.util.clock import SYSTEM_CLOCK
from support.program import HANG_S

ID = "a" * 24
RECORD = Record(template="base", token="secret", started_unix_ms=0, user="user")


def request_of(*parts, path="/files", query="path=a", headers=None):
    remaining = [*parts, b""]

    async def receive():
        return {"type": "http.request", "body": remaining.pop(0), "more_body": bool(remaining)}

    scope = {"type": "http", "method": "POST", "path": path, "query_string": query.encode()}
    return Request(scope | {"headers": Headers(headers or {}).raw}, receive)


def sandbox_on(app, name=ID):
    return Sandbox(name, RECORD, None, None, NodeCalls(app))


def run(work):
    return asyncio.run(asyncio.wait_for(work, HANG_S))


@pytest.mark.parametrize("count", [1, 5])
def test_upload_that_the_node_refuses_before_its_end_gets_the_error(count):
    refusal = error_response(ConfigError("no room", code="MX1006"))
    with pytest.raises(E2bError, match="no room"):
        run(file_transfer.upload(GuestRequest(request_of(*[b"x"] * count), sandbox_on(refusal))))


def test_compressed_upload_lets_other_requests_run():
    async def scenario():
        request = request_of(gzip.compress(bytes(1 << 20)), headers={"content-encoding": "gzip"})
        other = asyncio.create_task(asyncio.sleep(0))
        async for _ in read_upload(request):
            pass
        return other.done()

    assert run(scenario())


def test_user_of_a_signed_url_cannot_be_replaced():
    headers = {"authorization": f"Basic {b64encode(b'root:').decode()}"}
    requests = [request_of(query=query, headers=headers) for query in ("", "signature=v1_x")]
    assert [GuestRequest(request, sandbox_on(None)).user for request in requests] == [
        "root",
        "user",
    ]


@pytest.mark.parametrize("label", ["", "[]", '{"a":' + "[" * 16_000])
def test_job_with_a_malformed_label_is_not_a_sandbox(label):
    settings = SimpleNamespace(labels={"e2b": label})
    job = SimpleNamespace(name=ID, sandbox=settings, outcome=None, account="", holder="")
    assert sandbox_of(None, job) is None


@pytest.mark.parametrize(
    ("path", "status"), [("/contexts", 200), ("/contexts/1/restart", 200), ("/execute", 401)]
)
def test_traffic_token_runs_no_code(monkeypatch, path, status):
    sandbox = sandbox_on(None)
    router = GuestRouter(sandbox.node, E2bSettings(), SYSTEM_CLOCK)
    monkeypatch.setattr(router, "_find", lambda _: asyncio.sleep(0, sandbox))
    monkeypatch.setattr(router, "_serve", lambda *_: asyncio.sleep(0, Response()))
    request = request_of(path=path, headers={"e2b-traffic-access-token": sandbox.traffic_token})
    assert run(router.route(request, ID, 49_999)).status_code == status


def test_watchers_of_a_sandbox_share_one_limit(monkeypatch):
    monkeypatch.setattr(watchers, "UNREAD_BYTES_MAX", 1_000)
    lines = encode(FileEvent(kind="ready")) + b"\n"
    lines += (encode(FileEvent(kind="create", name="x" * 300)) + b"\n") * 2

    async def scenario():
        methods, sandbox = watchers.WatchService().unary, sandbox_on(Response(lines))

        def call(method, body):
            return methods[method](GuestRequest(request_of(encode(body)), sandbox))

        async def unread(watcher):
            try:
                return len((await call("GetWatcherEvents", watcher))["events"])
            except E2bError as error:
                return error.message.endswith("of unread events") and "stopped"

        async def create():
            watcher = await call("CreateWatcher", {})
            await asyncio.sleep(0)
            return watcher

        counts = [await unread(watcher) for watcher in [await create() for _ in range(3)]]
        return [*counts, await unread(await create())]

    assert run(scenario()) == ["stopped", "stopped", 2, 2]
