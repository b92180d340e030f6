"""HTTP handlers that translate API requests into engine requests."""

from __future__ import annotations

import asyncio
from functools import cached_property
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace
from starlette.requests import ClientDisconnect
from starlette.responses import Response

from maxwell.errors import MaxwellError
from maxwell.serve import api, verbs
from maxwell.serve.days import read_days
from maxwell.serve.http.answers import JSON_TYPE, Stream, encode, json_answer
from maxwell.serve.http.asked import (
    read_account,
    read_bid,
    read_gift,
    read_record,
    read_submission,
)
from maxwell.serve.http.engine import Feed
from maxwell.serve.http.holders import SHOWN, check_submission, read_grant_terms
from maxwell.serve.http.incoming import take_file
from maxwell.serve.http.query import Query
from maxwell.serve.http.routes import LINES_TYPE, METRICS_TYPE, ROUTES, TEXT_TYPE
from maxwell.serve.http.streams import STREAMS, Crowd, pick, read_feed, read_log
from maxwell.serve.logs import log_path
from maxwell.serve.measured import Measured
from maxwell.serve.state import BOOKS_FILE

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from starlette.requests import Request

    from maxwell.serve.http.engine import Engine, Watch
    from maxwell.serve.http.history import History
    from maxwell.serve.uploads import Uploads

INPUT_BYTES: Final = 64 << 10
"""Maximum amount of stdin data in flight to a process."""
_ROUTES: Final = {route.name: route for route in ROUTES}


class Handlers:
    """Implements each route in `ROUTES` as a method of the same name."""

    def __init__(self, engine: Engine, history: History, logs: Path, uploads: Uploads) -> None:
        self._engine = engine
        self._logs = logs
        self._history = history
        self._uploads = uploads
        self._crowd = Crowd()

    async def submit(self, request: Request) -> Response:
        names = await self.take(await read_record(request, api.Submission))
        return json_answer(api.Submitted(processes=names), 201)

    async def take(self, submission: api.Submission) -> list[str]:
        """Validates a submission, sends it to the engine and returns the process names."""
        try:
            check_submission(submission)
            asked = await read_submission(submission, self._uploads)
            if "funds" not in (submission.process or {}):
                asked = replace(asked, is_funded=False)
            return (await self._engine.ask(asked, verbs.Names)).names
        except MaxwellError as error:
            error.message = self._uploads.shorten(error.message)
            raise

    async def upload(self, request: Request) -> Response:
        """Reports whether a file is already stored, or rejects one that would not fit."""
        await self._check_holder()
        digest, size = _digest(request), _query(request, "upload").number("bytes")
        found = await asyncio.to_thread(self._uploads.find, digest)
        if found is None:
            await asyncio.to_thread(self._uploads.check, digest, size)
        return json_answer(api.Upload(digest=digest, bytes=found or 0, is_here=found is not None))

    async def take_upload(self, request: Request) -> Response:
        """Stores an uploaded file."""
        await self._check_holder()
        digest = _digest(request)
        size = await take_file(request, self._uploads, digest)
        return json_answer(api.Upload(digest=digest, bytes=size, is_here=True), 201)

    async def processes(self, request: Request) -> Response:
        everyone = _query(request, "processes").flag("all")
        answer = await self._engine.ask(verbs.Look(all=everyone), verbs.Processes)
        return json_answer(answer.processes)

    async def process(self, request: Request) -> Response:
        return await self._one(verbs.Find(_name(request)))

    async def wait(self, request: Request) -> Response:
        """Responds with a process's final status once it has exited."""
        watch = await self._engine.watch(_name(request))
        if watch.has_ended:
            return json_answer(watch.process)
        return Stream(_ending(watch), JSON_TYPE, lambda: self._engine.leave(watch))

    async def why(self, request: Request) -> Response:
        verb = verbs.Explain(_name(request), bill=_query(request, "why").flag("bill"))
        answer = await self._engine.ask(verb, verbs.Text)
        return Response(answer.text, headers={"content-type": TEXT_TYPE})

    async def logs(self, request: Request) -> Response:
        """Streams a process's log."""
        query = _query(request, "logs")
        start, as_text, word = query.number("from"), query.flag("text"), query.word("stream")
        watch = await self._engine.watch(_name(request))
        is_whole = not as_text and word is None
        parts = read_log(
            watch,
            log_path(self._logs, watch.process.pid),
            start=start if is_whole else 0,
            crowd=self._crowd if query.flag("follow") else None,
        )
        if not is_whole:
            stream = None if word is None else STREAMS[word]
            parts = pick(parts, stream=stream, as_text=as_text, start=start)
        kind = TEXT_TYPE if as_text else api.LOGS_TYPE
        return Stream(parts, kind, lambda: self._engine.leave(watch))

    async def stdin(self, request: Request) -> Response:
        """Forwards the request body to a process's stdin, with backpressure."""
        name = _name(request)
        try:
            async for part in request.stream():
                for start in range(0, len(part), INPUT_BYTES):
                    await self._engine.ask(
                        verbs.Input(name, part[start : start + INPUT_BYTES]), verbs.Done
                    )
        except ClientDisconnect:
            # Still close stdin, or the process would block on it forever.
            pass
        await self._engine.ask(verbs.Input(name, b"", is_last=True), verbs.Done)
        return Response(status_code=204)

    async def kill(self, request: Request) -> Response:
        reason = (await read_record(request, api.Kill)).reason
        return await self._one(verbs.End(_name(request), reason))

    async def fund(self, request: Request) -> Response:
        return await self._one(read_gift(await read_record(request, api.Fund), _name(request)))

    async def bid(self, request: Request) -> Response:
        return await self._one(read_bid(await read_record(request, api.Bid), _name(request)))

    async def node(self, request: Request) -> Response:
        return json_answer((await self._engine.ask(verbs.About(), verbs.NodeInfo)).node)

    async def history(self, request: Request) -> Response:
        """Returns recent price and power samples."""
        return json_answer(list(self._history.moments))

    async def accounts(self, request: Request) -> Response:
        return json_answer((await self._engine.ask(verbs.Accounts(), verbs.AccountList)).accounts)

    async def open_account(self, request: Request) -> Response:
        asked = read_account(await read_record(request, api.NewAccount))
        answer = await self._engine.ask(asked, verbs.AccountList)
        return json_answer(answer.accounts[0], 201)

    async def fund_account(self, request: Request) -> Response:
        fund = await read_record(request, api.Fund)
        asked = read_gift(fund, _name(request), is_account=True)
        return json_answer((await self._engine.ask(asked, verbs.AccountList)).accounts[0])

    async def close_account(self, request: Request) -> Response:
        asked = verbs.CloseAccount(_name(request))
        return json_answer((await self._engine.ask(asked, verbs.AccountList)).accounts[0])

    async def supply(self, request: Request) -> Response:
        return json_answer((await self._engine.ask(verbs.Count(), verbs.Counted)).supply)

    async def make_grant(self, request: Request) -> Response:
        asked = read_grant_terms(await read_record(request, api.NewGrant))
        return json_answer((await self._engine.ask(asked, verbs.GrantMade)).made, 201)

    async def grants(self, request: Request) -> Response:
        return json_answer((await self._engine.ask(verbs.Grants(), verbs.GrantList)).grants)

    async def revoke_grant(self, request: Request) -> Response:
        asked = verbs.Revoke((await read_record(request, api.Revocation)).grant)
        return json_answer((await self._engine.ask(asked, verbs.GrantList)).grants[0])

    async def usage(self, request: Request) -> Response:
        """Returns daily usage per account, as of the last commit."""
        query = _query(request, "usage")
        days = asyncio.to_thread(
            read_days, self._logs.parent / BOOKS_FILE, query.day("since"), query.day("until")
        )
        return json_answer(await days)

    async def events(self, request: Request) -> Response:
        """Streams events as newline-delimited JSON."""
        feed = Feed(samples=_query(request, "events").flag("samples"))
        self._engine.follow(feed)
        return Stream(read_feed(feed), LINES_TYPE, lambda: self._engine.unfollow(feed))

    async def metrics(self, request: Request) -> Response:
        """Returns metrics in the Prometheus text format."""
        from maxwell.observe.node_metrics import metrics_text

        measured = await self._engine.ask(verbs.Measure(), Measured)
        return Response(metrics_text(measured), headers={"content-type": METRICS_TYPE})

    async def openapi(self, request: Request) -> Response:
        return Response(self._description, media_type=JSON_TYPE)

    async def page(self, request: Request) -> Response:
        """Serves the web UI."""
        return self._page

    @cached_property
    def _description(self) -> bytes:
        from maxwell.serve.openapi import describe

        return encode(describe())

    @cached_property
    def _page(self) -> Response:
        from maxwell.serve.http.page import page_answer

        return page_answer()

    async def _check_holder(self) -> None:
        """Has the engine validate the client's grant, for requests handled in this process."""
        if SHOWN.get():
            await self._engine.ask(verbs.Grants(), verbs.GrantList)

    async def _one(self, verb: verbs.Find | verbs.End | verbs.Give | verbs.Rebid) -> Response:
        """Sends an engine request and responds with the resulting process status."""
        return json_answer((await self._engine.ask(verb, verbs.Processes)).processes[0])


async def _ending(watch: Watch) -> AsyncIterator[bytes]:
    while not watch.has_ended:
        await watch.news()
    yield encode(watch.process)


def _name(request: Request) -> str:
    name: str = request.path_params["name"]
    return name


def _digest(request: Request) -> str:
    digest: str = request.path_params["digest"]
    return digest.lower()


def _query(request: Request, route: str) -> Query:
    return Query(_ROUTES[route], request.query_params)
