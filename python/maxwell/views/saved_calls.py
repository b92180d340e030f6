"""Reads a process's model calls from the event logs of a run or a stopped node."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from maxwell.config.job_names import unqualified_name
from maxwell.errors import ConfigError, choices_hint
from maxwell.records.call_list import CallMerger, call_of_event
from maxwell.records.events import read_events

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from maxwell.records.call_list import ModelCall

HINT_NAMES_MAX = 10_000


def read_calls(logs: Iterable[Path], name: str, *, is_node: bool = False) -> Iterator[ModelCall]:
    """Yields the calls of every process named `name` and of its sandboxes, as they ended.

    Raises:
        ConfigError: a log is invalid, or mentions no such process (MX1001).
    """
    merger, attempt, is_known = CallMerger(), 0, False
    others: set[str] = set()
    origin_unix_ns = 0
    for event in (event for path in logs for event in read_events(path)):
        process = event.text("process")
        owner = event.text("owner") if event.name == "model_call" else ""
        is_own = name in (process, event.text("qualified_name"))
        if not name or not (is_own or name in (owner, unqualified_name(owner))):
            if process and len(others) < HINT_NAMES_MAX:
                others.add(process)
            continue
        is_known = True
        attempt += event.name == "spawned"
        if event.name != "model_call":
            continue
        try:
            call = call_of_event(event.fields)
        except msgspec.ValidationError as error:
            raise ConfigError(f"invalid model_call event of {name!r}: {error}") from error
        if not is_own:
            call = replace(call, sandbox=process)
        if not is_node:
            call = replace(call, elapsed_ns=event.t_ns)
        # A node's events have Unix times, and a run's count from its start, `origin_unix_ns`. That
        # is inferred from the calls that have a start time, to date the others.
        if call.started_unix_ns:
            if call.duration_ns and not is_node:
                origin_unix_ns = call.started_unix_ns + call.duration_ns - event.t_ns
        elif is_node or origin_unix_ns:
            call = replace(call, started_unix_ns=origin_unix_ns + event.t_ns)
        yield from merger.add(attempt, call)
    if not is_known:
        raise ConfigError(
            f"no process named {name!r} in the event log",
            code="MX1001",
            hint=choices_hint(name, others) if others else "the log mentions no process",
        )
    yield from merger.finish()
