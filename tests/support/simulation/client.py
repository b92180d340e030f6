"""Sends the real client's requests straight to a node's ASGI application."""

import asyncio

from maxwell.client import requests
from maxwell.client.aio import AsyncProcess
from maxwell.cluster import node_api_models
from maxwell.errors import MaxwellError
from maxwell.records.api import models as api
from maxwell.records.api.daily_usage import AccountDay
from maxwell.records.api.missing_nodes import MISSING_NODES_HEADER
from maxwell.records.api.node_address import Address
from maxwell.records.call_list import CallGap, ModelCall
from maxwell.records.task_results import Task

TIMEOUT_S = 90


class NoReplyError(Exception):
    """The connection failed or timed out, so the request may or may not have taken effect."""


class Client:
    """`missing_nodes` names the nodes whose data the latest response lacked."""

    def __init__(self, node):
        self._node, self.missing_nodes = node, ""

    async def ask(self, request, *, grant="", timeout_s=TIMEOUT_S):
        """Returns the decoded response, or raises `MaxwellError` or `NoReplyError`."""
        node, what = self._node, f"{request.method} {request.path.partition('?')[0]}"
        try:
            reply = await self.exchange(request, grant, timeout_s)
            self.missing_nodes = reply.missing_nodes
            response = requests.decode_response(request, Address(host=node.name), reply)
        except (MaxwellError, NoReplyError) as error:
            code = getattr(error, "code", "no reply")
            node.note(f"{what} fails: {code}: {error}")
            if code == "MX1900":
                node.world.fail("internal error", f"{what} on node {node.name}: {error}")
            raise
        if request.method != "GET":
            node.note(f"{what} succeeds")
        return response

    async def exchange(self, request, grant, timeout_s):
        """Returns the raw response, or raises `NoReplyError`."""
        server = self._node.api
        if server is None or server.app is None or not server.process.is_alive:
            raise NoReplyError("connection refused")
        process, done = server.process, asyncio.get_running_loop().create_future()

        def finish(_=None):
            if not done.done():
                done.set_result(None)

        task = process.spawn(_call(server.app, request, grant))
        task.add_done_callback(finish)
        process.on_exit.append(finish)
        try:
            await asyncio.wait([done], timeout=timeout_s)
        finally:
            process.on_exit.remove(finish)
            is_answered = task.done() and not task.cancelled()
            task.cancel()
        if not is_answered:
            raise NoReplyError("timed out" if process.is_alive else "connection reset")
        if isinstance(error := task.exception(), MaxwellError):
            raise NoReplyError(f"the response was cut short: {error}")
        return task.result()

    async def get(self, path, *, grant=""):
        """Returns the body of a response that is not JSON."""
        reply = await self.exchange(requests.ApiRequest("GET", path, bytes), grant, TIMEOUT_S)
        if reply.status >= requests.ERROR_STATUS_MIN:
            raise requests.decode_error(Address(host=self._node.name), reply)
        return reply.content

    async def tasks(self, batch, *, grant=""):
        """Returns the table of a batch."""
        lines = await self.get(requests.tasks_path(batch), grant=grant)
        return requests.decoder_of(Task).decode_lines(lines)

    async def calls(self, job):
        """Returns the model calls of a job's attempts, without the notes about gaps."""
        lines = await self.get(requests.calls_path(job, follow=False))
        items = requests.decoder_of(ModelCall | CallGap).decode_lines(lines)
        return [item for item in items if isinstance(item, ModelCall)]

    async def chunks(self, path):
        yield await self.get(path)

    def on_warning(self, text):
        self._node.note(f"the client warns: {text}")

    async def download(self, name, directory):
        """Runs the real client's `wait --download`."""
        await AsyncProcess(self, name).download(directory)

    async def accounts(self):
        return {account.name: account for account in await self.ask(requests.accounts())}

    async def reservations(self):
        return [grant for grant in await self.ask(requests.grants()) if grant.holder == "cluster"]

    async def nodes(self):
        return {node.name: node for node in await self.ask(node_api_models.nodes())}

    async def drain(self, *, on=True, **terms):
        drained = self._node.world.audit.drained
        if not on:
            drained.discard(self._node.name)
        status = await self.ask(node_api_models.drain(self._node.name, on=on, **terms))
        if on:
            drained.add(self._node.name)
        return status

    async def remove(self, node):
        return await self.ask(node_api_models.remove(node.name))

    async def has_lease(self):
        """Returns whether the node is a working member of its cluster, by its own account."""
        try:
            return (await self.ask(node_api_models.membership())).has_lease
        except MaxwellError, NoReplyError:
            return False

    async def usage(self):
        """Returns the rows of `maxwell report` for all days."""
        path = f"{api.API}/usage?since=1970-01-01&until=9999-01-01"
        return await self.ask(requests.ApiRequest("GET", path, list[AccountDay]))


async def _call(app, request, grant):
    path, _, query = request.path.partition("?")
    headers = [(b"host", b"localhost"), (b"content-type", b"application/json")]
    if request.method == "PUT":
        headers.append((b"content-length", b"%d" % len(request.body)))
    if grant:
        headers.append((b"authorization", f"Bearer {grant}".encode()))
    scope = {
        "type": "http",
        "http_version": "1.1",
        "method": request.method,
        "path": path.replace("%40", "@"),
        "raw_path": path.encode(),
        "query_string": query.encode(),
        "headers": headers,
        "scheme": "http",
    }
    unread, sent, body = [{"type": "http.request", "body": request.body}], [], bytearray()

    async def receive():
        return unread.pop() if unread else await asyncio.Future()

    async def send(message):
        sent.append(message)
        body.extend(message.get("body", b""))

    await app(scope, receive, send)
    missing = dict(sent[0]["headers"]).get(MISSING_NODES_HEADER.lower().encode(), b"")
    return requests.RawResponse(sent[0]["status"], bytes(body), missing_nodes=missing.decode())
