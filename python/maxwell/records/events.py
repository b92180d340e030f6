"""Reads and writes `events.jsonl`, a run's event log with one JSON object per line.

A full or failing disk never stops the run. The log instead stops writing, truncates the file to the
last complete line, counts the lost events and reports one warning.

Integers that may exceed 2**53 are written as decimal strings to prevent rounding (see
`is_decimal_key`). docs/reference/run-files.md lists every event.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from types import NoneType
from typing import TYPE_CHECKING, Final, Protocol, Self

import msgspec

from maxwell.errors import ConfigError
from maxwell.records.json_integers import is_decimal_key, to_json

if TYPE_CHECKING:
    from pathlib import Path

EVENTS: Final = frozenset(
    {
        "run_started",
        "admitted",
        "priced",
        "transcript_opened",
        "spawned",
        "published",
        "started",
        "sample",
        "output",
        "result",
        "refused_result",
        "request",
        "model_call",
        "model",
        "order",
        "inference",
        "inference_paid",
        "reply_committed",
        "reply_paid",
        "stake_forfeited",
        "refused_claim",
        "question",
        "belief",
        "claim",
        "refused_belief",
        "quality",
        "repeated",
        "income",
        "heat",
        "paused",
        "resumed",
        "vm_suspended",
        "vm_resumed",
        "died",
        "cell_lost",
        "cell_restarted",
        "gap_billed",
        "scheduler_ejected",
        "scheduler_fallback",
        "scheduler_reloaded",
        "warning",
        "settled",
        "run_finished",
    }
)
"""The names of all event types that a run writes."""

HIGH_VOLUME_EVENTS: Final = frozenset(
    {
        "sample",
        "output",
        "request",
        "model_call",
        "order",
        "inference",
        "reply_committed",
        "refused_claim",
        "refused_result",
        "refused_belief",
        "quality",
    }
)
"""High-volume event types. The last eighth of the file is reserved for other events."""

BUFFER_BYTES: Final = 64 * 1024
"""Write buffer size: about 100 epochs with 8 processes, or one epoch with 1,000."""

FILE_BYTES_MAX: Final = 1024 * 1024 * 1024
"""Maximum log size. Eight processes write about 7 KB/s and reach it in 40 hours."""

LINE_BYTES_MAX: Final = 16 * 1024 * 1024
"""Maximum length of an event line; enough for a sample of 100,000 processes."""

DECIMAL: Final = re.compile(r"-?[0-9]{1,40}")
"""Matches an integer encoded as a string. A u128 has up to 39 digits."""

FLUSH_NS: Final = 1_000_000_000
"""Flush interval on the run's clock, so that `tail -f` stays current."""


class Sink(Protocol):
    """An unbuffered binary file, as returned by `open(path, "wb", buffering=0)`."""

    def write(self, data: bytes, /) -> int | None:
        """Writes a prefix of `data`; returns its length, or None if nothing was written."""
        ...

    def truncate(self, size: int, /) -> int: ...

    def close(self) -> None: ...


class EventLog:
    r"""Appends events to a file and tolerates write failures.

    Args:
        path: the log file, which is overwritten if it exists.
        file_bytes_max: the size limit. `HIGH_VOLUME_EVENTS` are dropped beyond 7/8 of it.
        sink: replaces the file in tests.

    Raises:
        ConfigError: the file cannot be created. Later I/O errors are never raised.

    >>> import tempfile
    >>> from pathlib import Path
    >>> path = Path(tempfile.mkdtemp()) / "events.jsonl"
    >>> with EventLog(path) as log:
    ...     log.write("started", 1_500, process="hello")
    >>> path.read_text()
    '{"event":"started","t_ns":"1500","process":"hello"}\n'
    """

    def __init__(
        self, path: Path, *, file_bytes_max: int = FILE_BYTES_MAX, sink: Sink | None = None
    ) -> None:
        assert file_bytes_max > 0
        self.path: Final = path
        self._sink: Sink | None = sink if sink is not None else _create(path)
        self._bytes_max = file_bytes_max
        self._bulky_bytes_max = file_bytes_max - file_bytes_max // 8
        self._buffer = bytearray()
        self._flushed_ns = 0
        self._file_bytes = 0
        self._lost_events = 0
        self._failure: str | None = None

    def write(self, event: str, t_ns: int, **fields: object) -> None:
        """Buffers an event. The buffer is flushed every `FLUSH_NS` and on `close`.

        Args:
            event: one of `EVENTS`.
            t_ns: the time on the run's clock.
            fields: plain data. Integers are encoded as numbers or strings depending on their key.
        """
        assert event in EVENTS, f"BUG: unknown event {event!r}; please report"
        assert t_ns >= 0
        if self._sink is None:
            self._lost_events += 1
            return
        line = event_line(event, t_ns, fields)
        limit = self._bulky_bytes_max if event in HIGH_VOLUME_EVENTS else self._bytes_max
        if self._file_bytes + len(self._buffer) + len(line) > limit:
            self._lost_events += 1
            self._failure = self._failure or f"the file reached {self._bytes_max:,} bytes"
            return
        self._buffer += line
        if len(self._buffer) >= BUFFER_BYTES or t_ns - self._flushed_ns >= FLUSH_NS:
            self._flushed_ns = t_ns
            self.flush()

    def flush(self) -> None:
        """Writes the buffer. On failure, truncates the file to its last complete line."""
        if self._sink is None or not self._buffer:
            return
        done = 0
        try:
            while done < len(self._buffer):
                written = self._sink.write(bytes(self._buffer[done:]))
                if not written:
                    raise OSError(errno.EIO, "nothing was written")
                done += written
        except OSError as error:
            self._fail(error, done)
            return
        self._file_bytes += done
        self._buffer.clear()

    def close(self) -> None:
        """Flushes the buffer and closes the file. Idempotent."""
        self.flush()
        sink, self._sink = self._sink, None
        if sink is None:
            return
        try:
            sink.close()
        except OSError as error:
            self._failure = self._failure or _error_text(error)

    def warning(self) -> str | None:
        """Returns a warning about lost events for the run's report, or None if none were lost."""
        if self._failure is None:
            return None
        return f"events.jsonl is incomplete: {self._lost_events:,} events lost: {self._failure}"

    def _fail(self, error: OSError, done: int) -> None:
        """Stops logging after a write error and truncates the file to its last complete line.

        `done` is the number of buffered bytes that were written before the error.
        """
        sink, self._sink = self._sink, None
        assert sink is not None
        complete = self._buffer.rfind(b"\n", 0, done) + 1
        self._file_bytes += complete
        self._lost_events += self._buffer.count(b"\n", complete)
        self._failure = _error_text(error)
        self._buffer.clear()
        # Devices cannot be truncated; `read_events` tolerates a partial last line.
        with suppress(OSError):
            sink.truncate(self._file_bytes)
        # Report only the first failure.
        with suppress(OSError):
            sink.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Event(msgspec.Struct, frozen=True):
    """One line of `events.jsonl`."""

    name: str
    t_ns: int
    fields: Mapping[str, object]

    def integer(self, key: str) -> int:
        """Returns an integer field that is encoded as a number or a decimal string.

        Raises:
            ConfigError: the field is missing or is not an integer.
        """
        return as_integer(self.fields.get(key), what=f"{self.name}.{key}")

    def text(self, key: str) -> str:
        """Returns a string field, or an empty string if there is none."""
        value = self.fields.get(key)
        return value if isinstance(value, str) else ""


def as_integer(value: object, *, what: str) -> int:
    """Reads an integer out of JSON data.

    Raises:
        ConfigError: `value` is neither an integer nor a decimal string.
    """
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    if isinstance(value, str) and DECIMAL.fullmatch(value):
        return int(value)
    raise ConfigError(f"invalid integer in events.jsonl: {what} = {value!r}")


def read_events(path: Path) -> Iterator[Event]:
    """Yields a file's events in order, ignoring a partial last line left by a killed run.

    Raises:
        ConfigError: the file is unreadable or another line is invalid. The message includes the
            line number.
    """
    try:
        with path.open("rb") as file:
            number = 0
            while line := file.readline(LINE_BYTES_MAX):
                number += 1
                complete = line.endswith(b"\n")
                event = parse_event(line)
                if event is not None:
                    yield event
                elif complete or len(line) == LINE_BYTES_MAX:
                    raise ConfigError(
                        f"invalid event in {path}, line {number}",
                        hint="delete the corrupt line, or repeat the run",
                    )
    except OSError as error:
        raise ConfigError(f"failed to read event log {path}: {error.strerror}") from error


def parse_event(line: bytes) -> Event | None:
    """Parses one line; returns None if it is not a valid event."""
    try:
        data = msgspec.json.decode(line, type=dict[str, object])
    except msgspec.DecodeError:
        return None
    name, t_ns = data.pop("event", None), data.pop("t_ns", None)
    if not isinstance(name, str) or not isinstance(t_ns, str) or not DECIMAL.fullmatch(t_ns):
        return None
    return Event(name=name, t_ns=int(t_ns), fields=data)


def event_line(event: str, t_ns: int, fields: Mapping[str, object]) -> bytes:
    """Encodes an event as a JSON line. Integers in a sample's process rows become strings."""
    data: dict[str, object] = {"event": event, "t_ns": str(t_ns), **fields}
    integers, nested = _converted_keys(tuple(fields), tuple(map(type, fields.values())))
    for key in integers:
        data[key] = str(data[key])
    for key in nested:
        rows = event == "sample" and key == "processes"
        data[key] = to_json(data[key], decimal=rows or is_decimal_key(key))
    line = msgspec.json.encode(data) + b"\n"
    assert len(line) <= LINE_BYTES_MAX, f"BUG: oversized event ({len(line)} bytes); please report"
    return line


@lru_cache(maxsize=256)
def _converted_keys(keys: tuple[str, ...], types: tuple[type, ...]) -> tuple[list[str], list[str]]:
    """Returns the fields that are decimal integers, and those that are not plain JSON values."""
    pairs = list(zip(keys, types, strict=True))
    return (
        [key for key, kind in pairs if kind is int and is_decimal_key(key)],
        [key for key, kind in pairs if kind not in {int, str, bool, NoneType}],
    )


def _create(path: Path) -> Sink:
    """Opens the log file for unbuffered writing, or raises `ConfigError`."""
    try:
        return path.open("wb", buffering=0)
    except OSError as error:
        raise ConfigError(
            f"failed to write event log {path}: {error.strerror}",
            hint="choose a writable directory with `--out`",
        ) from error


def _error_text(error: OSError) -> str:
    return os.strerror(error.errno) if error.errno is not None else str(error)
