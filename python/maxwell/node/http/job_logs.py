"""Streams a job's logs across its attempts."""

from __future__ import annotations

from collections import deque
from contextlib import aclosing
from typing import TYPE_CHECKING, NamedTuple, Protocol

from maxwell.errors import ConfigError
from maxwell.node.http.query import Query
from maxwell.node.http.routes import TEXT_TYPE
from maxwell.node.http.streams import STREAMS, read_log
from maxwell.records.api.call_log import CALLS_STREAM
from maxwell.records.api.log_reader import LogFormat
from maxwell.records.api.models import LOGS_TYPE
from maxwell.records.attempts import ATTEMPTS_MAX
from maxwell.records.log_files import log_path
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Mapping
    from pathlib import Path

    from maxwell.node.http.engine_client import EngineClient, ProcessWatch
    from maxwell.node.http.streams import LogFollowThrottle


class Attempt(NamedTuple):
    """The location of one attempt's log. `node` is empty outside a cluster."""

    node: str
    pid: int


class LogSource(Protocol):
    """The attempts of one job, on a node or in a cluster."""

    def earlier(self) -> list[Attempt]:
        """Returns the retained earlier attempts, oldest first."""
        ...

    def current(self) -> list[Attempt]:
        """Returns the current attempt, or an empty list if no node has started it."""
        ...

    def restarts(self) -> int: ...

    def read(self, attempt: Attempt, start: int) -> AsyncGenerator[bytes]: ...

    async def advance(self) -> bool:
        """Waits for another attempt; returns False if there will be none."""
        ...


class LogQuery:
    """The parameters of a log request. Raises `ConfigError` if they are invalid."""

    def __init__(self, parameters: Mapping[str, str]) -> None:
        query = Query("logs", parameters)
        self.format = LogFormat(STREAMS.get(query.string("stream") or ""), query.flag("text"))
        stream = query.string("stream") or ""
        self.kind = stream if stream in (CALLS_STREAM, TRANSCRIPTS_STREAM) else ""
        """The log's directory within that of the output logs; empty for the output itself."""
        self.media_type = TEXT_TYPE if self.format.as_text else LOGS_TYPE
        self.start, self.follow = query.number("from"), query.flag("follow")
        self.previous, self.all = query.flag("previous"), query.flag("all")
        self.pid, self.task = query.number("pid"), query.number("task")
        self.attempt = query.number("attempt")
        if self.task and not self.pid:
            raise ConfigError("task requires pid", code="MX1009")
        if self.previous + self.all + bool(self.pid) + bool(self.attempt) > 1:
            raise ConfigError(
                "previous, all, attempt and pid are mutually exclusive", code="MX1009"
            )

    def select(self, name: str, source: LogSource) -> list[Attempt]:
        """Returns the attempts that the query selects.

        Raises `ConfigError` if the query asks for a specific attempt that does not exist.
        """
        attempts = source.earlier() + source.current()
        if not (self.previous or self.pid or self.attempt):
            return attempts if self.all else source.current()
        found = source.earlier() if self.previous else [a for a in attempts if a.pid == self.pid]
        if self.attempt or not found:
            wanted = "previous attempt" if self.previous else f"recent attempt with pid {self.pid}"
            wanted = f"attempt {self.attempt} in a batch" if self.attempt else wanted
            raise ConfigError(
                f"process {name!r} has no {wanted}",
                code="MX1006",
                hint=f"run `maxwell logs {name}` to show its latest attempt",
            )
        return found[-1:]


async def stream_logs(
    source: LogSource, query: LogQuery, attempts: list[Attempt]
) -> AsyncGenerator[bytes]:
    """Yields the logs of `attempts`, then those of later attempts if the query follows the job."""
    seen = deque(source.earlier() + source.current(), maxlen=2 * ATTEMPTS_MAX)
    is_first = True
    while True:
        last_number = source.restarts() + len(source.current())
        for number, attempt in enumerate(attempts, last_number - len(attempts) + 1):
            if note := _attempt_note(query, number, is_first=is_first):
                yield note
            async with aclosing(source.read(attempt, query.start if is_first else 0)) as chunks:
                async for chunk in chunks:
                    yield chunk
            is_first = False
        if not query.follow or query.previous or query.pid or not await source.advance():
            return
        attempts = [a for a in source.earlier() + source.current() if a not in seen]
        seen.extend(attempts)


def _attempt_note(query: LogQuery, number: int, *, is_first: bool) -> bytes:
    """Returns the message that precedes an attempt. Other logs than output note only gaps."""
    if not query.kind:
        return b"" if is_first else query.format.note(f"restarted: attempt {number}")
    if is_first and query.all and number > 1:
        return query.format.note(f"attempts before attempt {number} are not retained")
    return b""


class LocalLogs:
    """The `LogSource` for a job on this node. Takes ownership of `watch`."""

    def __init__(
        self,
        engine: EngineClient,
        watch: ProcessWatch,
        directory: Path,
        query: LogQuery,
        throttle: LogFollowThrottle,
    ) -> None:
        self._engine, self._watch = engine, watch
        self._directory = directory / query.kind
        self._query, self._throttle = query, throttle

    def earlier(self) -> list[Attempt]:
        return [Attempt("", pid) for pid in self._watch.process.attempts.pids]

    def current(self) -> list[Attempt]:
        return [Attempt("", self._watch.process.pid)]

    def restarts(self) -> int:
        return self._watch.process.restarts

    def read(self, attempt: Attempt, start: int) -> AsyncGenerator[bytes]:
        follows = self._query.follow and attempt.pid == self._watch.process.pid
        return read_log(
            self._watch,
            log_path(self._directory, attempt.pid),
            self._query.format,
            start=start,
            throttle=self._throttle if follows else None,
        )

    async def advance(self) -> bool:
        return await self._engine.follow_restart(self._watch)

    def close(self) -> None:
        self._engine.unwatch(self._watch)
