"""Holds the replies that a process may reuse, and gives each out once."""

from __future__ import annotations

from bisect import insort
from contextlib import suppress
from functools import partial
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from maxwell.gateway.worker.parsing.json_values import as_list, as_object, is_list
from maxwell.gateway.worker.replay.directories import has_broken_seal
from maxwell.gateway.worker.replay.matching import Shape, Shaper
from maxwell.records.log_files import open_segments
from maxwell.records.transcript import Exchange
from maxwell.records.transcript_log import read_transcript

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.gateway.shared.billing_ipc import Replay
    from maxwell.records.recordings import Recording

_READ_BYTES: Final = 1 << 20
_KEPT_BYTES_MAX: Final = 256 << 20
"""Four times a full transcript, which is compressed. Further replies are paid for again."""
_FIGURE_MAX: Final = 1 << 47
"""Over a day in nanoseconds. Many such figures still add up within 64 bits."""
_QUOTED: Final = "the recorded reply quotes a path, a time or an address that has changed"
_OTHER_SERVER: Final = "the recorded reply is from another server, or from an undisclosed one"

_Key = tuple[str, str, tuple[bytes, ...]]
"""A request's provider, path and `Shape.parts`."""
_CONTEXT_LENGTH: Final = 20
_EXCERPT_LENGTH: Final = 50
_PLACE_LENGTH_MAX: Final = 60


class RecordedReply(NamedTuple):
    """A reusable exchange. Its bodies are kept apart from it, in smaller forms."""

    exchange: Exchange
    shape: Shape
    shaper: Shaper
    reply: bytes
    is_borrowed: bool  # Another job has paid for it, so this job's limits count its cost.

    @property
    def id(self) -> str:
        """Identifies the provider's call, which every transcript that has reused it repeats."""
        return f"{self.exchange.sent_unix_ns}+{self.exchange.duration_ns}"

    @property
    def key(self) -> _Key:
        return self.exchange.provider, self.exchange.path, self.shape.parts


class Match(NamedTuple):
    """A recorded reply, and its form for the request that has matched it."""

    recorded: RecordedReply
    reply: object


class RecordedReplies:
    """Reads a process's recordings, which blocks. Only one thread may use it at a time."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._is_home_moved: bool | None = None
        """The first recorded call decides."""
        self._unused: dict[_Key, list[RecordedReply]] = {}
        """The replies to equal requests, in the order of those requests."""
        self._has_explained = False
        self._kept_bytes = 0
        known = set(replay.used)
        for recording in replay.recordings:
            for one in self._replies_in(recording):
                if one.id not in known:
                    known.add(one.id)
                    self._add(one)
        self._shaper = self._shaper_for(replay.directories)

    @property
    def is_empty(self) -> bool:
        return not self._unused

    def take(self, provider: str, server: str, path: str, request: object) -> Match | str:
        """Removes the reply to a request. For the first that has none, it returns the reason."""
        asked = self._shaper.shape(request)
        if (replies := self._unused.get(key := (provider, path, asked.parts))) is None:
            return "" if self._has_explained else self._explained(self._difference(key, asked))
        if self._replay.compares_servers:
            replies[:] = (one for one in replies if one.exchange.server in ("", server))
        first = replies.pop(0) if replies else None
        if not replies:
            del self._unused[key]
        if first is None:
            return "" if self._has_explained else self._explained(_OTHER_SERVER)
        reply = msgspec.json.decode(first.reply)
        reply = first.shaper.adapted_reply(reply, first.shape, asked)
        if reply is None:
            return "" if self._has_explained else self._explained(_QUOTED)
        return Match(first, reply)

    def _add(self, reply: RecordedReply) -> None:
        """Adds a reply. One that its program gave up on goes behind the retry that it then used."""
        insort(
            self._unused.setdefault(reply.key, []),
            reply,
            key=lambda one: (one.exchange.is_given_up, one.exchange.sent_unix_ns),
        )

    def _explained(self, reason: str) -> str:
        self._has_explained = True
        return reason

    def _difference(self, key: _Key, asked: Shape) -> str:
        """Compares a request with the unused one whose messages begin most like its own."""
        provider, path, _ = key

        def likeness(one: RecordedReply) -> tuple[int, int]:
            return shared_length(one.shape.parts[1:], asked.parts[1:]), -one.exchange.sent_unix_ns

        closest = max((replies[0] for replies in self._unused.values()), key=likeness)
        if closest.key[:2] != (provider, path):
            was = f"{closest.exchange.provider} {closest.exchange.path}"
            return f"the request went to {was}, and now goes to {provider} {path}"
        return difference(closest.shape, asked)

    def _shaper_for(self, directories: tuple[str, ...]) -> Shaper:
        present = self._replay.directories
        if self._is_home_moved is None:
            self._is_home_moved = directories[2:] != present[2:]  # The third is the home directory.
        return Shaper(directories, present, is_home_moved=self._is_home_moved)

    def _replies_in(self, recording: Recording) -> Iterator[RecordedReply]:
        """Yields the reusable replies of a transcript's command, or of its latest judge."""
        shapers: dict[tuple[str, ...], Shaper] = {}
        replies: list[RecordedReply] = []
        judge_pid = 0
        for exchange in _exchanges(Path(recording.path)):
            if exchange.is_judge != self._replay.is_judge or exchange.sandbox:
                continue
            if exchange.is_judge and exchange.pid != judge_pid:
                replies, judge_pid = [], exchange.pid
            if not _is_usable(exchange) or (not self._replay.is_offline and _is_flawed(exchange)):
                continue
            if exchange.directories not in shapers:
                shapers[exchange.directories] = self._shaper_for(exchange.directories)
            shaper = shapers[exchange.directories]
            shape = shaper.shape(exchange.request, exchange.changes)
            reply = msgspec.json.encode(exchange.reply)
            self._kept_bytes += shape.size_bytes + len(reply)
            if self._kept_bytes > _KEPT_BYTES_MAX:
                break
            replies.append(
                RecordedReply(
                    exchange=replace(exchange, request=None, reply=None),
                    shape=shape,
                    shaper=shaper,
                    reply=reply,
                    is_borrowed=recording.is_borrowed or exchange.is_reused,
                )
            )
        return iter(replies)


def _is_usable(exchange: Exchange) -> bool:
    """Returns whether a reply is whole and has possible figures, which a shared copy may lack."""
    figures = exchange.cost_microusd, exchange.energy_uj, exchange.duration_ns
    return exchange.is_reusable and all(0 <= figure <= _FIGURE_MAX for figure in figures)


def _is_flawed(exchange: Exchange) -> bool:
    """Returns whether a reply only serves where no call can reach a provider.

    A new call could get the room that a limit once denied, and would be refused if it repeated
    reasoning that no longer fits its signature.
    """
    return exchange.truncated or has_broken_seal(exchange.reply, exchange.directories)


def _exchanges(path: Path) -> Iterator[Exchange]:
    """Yields the exchanges of a transcript that have a JSON reply, as far as it can be read."""
    with suppress(OSError):
        for segment in open_segments(path):
            for item in read_transcript(iter(partial(segment.read, _READ_BYTES), b"")):
                if isinstance(item, Exchange) and isinstance(item.reply, dict | list):
                    yield item


def shared_length(old: Sequence[object], new: Sequence[object]) -> int:
    """Returns how many items at the start of two sequences are equal."""
    pairs = enumerate(zip(old, new, strict=False))
    return next((place for place, (one, other) in pairs if one != other), min(len(old), len(new)))


def difference(recorded: Shape, asked: Shape) -> str:
    """Describes the first place in which a request differs from a recorded one."""
    number = shared_length(recorded.parts, asked.parts)
    if number == min(len(recorded.parts), len(asked.parts)):
        return f"it had {len(recorded.parts) - 1} messages, and now has {len(asked.parts) - 1}"
    old, new = (msgspec.json.decode(shape.parts[number]) for shape in (recorded, asked))
    steps: list[str] = []
    while inner := next((one for one in _children(old, new) if _differ(*one[1:])), None):
        step, old, new = inner
        steps.append(step)
    field = repr(".".join(steps))[1:-1][:_PLACE_LENGTH_MAX]
    place = f"message {number}" if number else field or "the request"
    start = 0
    if isinstance(old, str) and isinstance(new, str):
        start = max(0, shared_length(old, new) - _CONTEXT_LENGTH)
    return f"{place} had {_excerpt(old, start)}, and now has {_excerpt(new, start)}"


def _children(old: object, new: object) -> Iterator[tuple[str, object, object]]:
    """Pairs the fields of two objects, or the items of two lists."""
    if (before := as_object(old)) and (after := as_object(new)):
        yield from ((key, before.get(key), after.get(key)) for key in before | after)
    elif is_list(old) and is_list(new):
        pairs = enumerate(zip_longest(as_list(old), as_list(new)))
        yield from ((str(index), *pair) for index, pair in pairs)


def _differ(old: object, new: object) -> bool:
    return msgspec.json.encode(old) != msgspec.json.encode(new)  # In Python, True equals 1.


def _excerpt(value: object, start: int) -> str:
    """Returns a printable part of a value."""
    if value is None:
        return "nothing"
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    end = start + _EXCERPT_LENGTH
    shown = repr(("…" if start else "") + text[start:end] + ("…" if text[end:] else ""))
    return shown if isinstance(value, str) else shown[1:-1]
