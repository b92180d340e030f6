"""Reconstructs a run's prices, power, balances and exits from `events.jsonl`.

To bound memory, each series holds at most `POINTS_MAX` samples. When it is full, every second
sample is dropped and the sampling rate is halved.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.errors import ConfigError
from maxwell.records.events import Event, as_integer, read_events

if TYPE_CHECKING:
    from pathlib import Path

POINTS_MAX: Final = 2_000
"""Maximum samples per series; exceeds the pixel width of a plot."""

LAST_SAMPLES: Final = 10
"""Number of final samples per process that are exempt from downsampling."""


class Sample(msgspec.Struct, frozen=True):
    """A process's state, bid, balance and energy at the end of an epoch."""

    t_ns: int
    state: str
    bid_ppm: int
    price_ppm: int
    balance_credits: int
    energy_uj: int


class ProcessHistory(msgspec.Struct):
    """Time series and lifecycle events of one process."""

    name: str
    funds_credits: int = 0
    """Opening balance; 0 if it was not logged."""
    spawned_ns: int | None = None
    samples: list[Sample] = msgspec.field(default_factory=list[Sample])
    """Downsampled series, in chronological order."""
    last: list[Sample] = msgspec.field(default_factory=list[Sample])
    """The last `LAST_SAMPLES` epochs in which the process ran, at full resolution."""
    final: Sample | None = None
    """Sample of the process's final epoch."""
    died_ns: int | None = None
    outcome: str | None = None
    result_ns: list[int] = msgspec.field(default_factory=list[int])
    """Timestamps of paid results, downsampled."""
    refused: int = 0
    """Number of rejected results."""
    refused_why: str = ""
    """Reason for the most recent rejected result."""
    claim_tiers: set[str] = msgspec.field(default_factory=set[str])
    """The verification tiers of its paid inferences."""
    refused_claim_why: str = ""
    """Reason for the most recent rejected inference claim."""
    repeated_ns: int | None = None
    """Time of the first repeated output, if repetition lowers the process's weight."""
    repeated: int = 0
    """Lower bound on the number of repeated outputs."""


class NodeSample(msgspec.Struct, frozen=True):
    """A node's price and power at the end of an epoch."""

    t_ns: int
    price_ppm: int
    power_mw: int


class History(msgspec.Struct):
    """Time series of a run, for the node and for each process."""

    node: list[NodeSample] = msgspec.field(default_factory=list[NodeSample])
    processes: dict[str, ProcessHistory] = msgspec.field(default_factory=dict[str, ProcessHistory])
    end_ns: int = 0
    """Time of the last event."""
    finished: bool = False
    """Whether the log has a `run_finished` event, so it is known to be complete."""

    def process(self, name: str) -> ProcessHistory:
        """Returns a process's history, or an empty history if the name is unknown."""
        return self.processes.get(name) or ProcessHistory(name=name)


def read_history(path: Path) -> History:
    """Reads a run's history from `events.jsonl`.

    Raises:
        ConfigError: The file is unreadable, or corrupt before its last line.
    """
    history = History()
    stride, epoch = 1, 0  # One sample in `stride` is kept, so that a long run fits `POINTS_MAX`.
    for event in read_events(path):
        history.end_ns = max(history.end_ns, event.t_ns)
        if event.name == "sample":
            _add_sample(history, event, keep=epoch % stride == 0)
            epoch += 1
            if len(history.node) >= POINTS_MAX:
                del history.node[1::2]
                for process in history.processes.values():
                    del process.samples[1::2]
                stride *= 2
        else:
            _add_event(history, event)
    return history


def _process(history: History, name: str) -> ProcessHistory:
    return history.processes.setdefault(name, ProcessHistory(name=name))


def _add_event(history: History, event: Event) -> None:
    name = event.text("process")
    if event.name == "spawned":
        process = _process(history, name)
        process.spawned_ns = event.t_ns
        process.funds_credits = event.integer("funds_credits")
    elif event.name == "died":
        process = _process(history, name)
        process.died_ns = event.t_ns
        process.outcome = event.text("outcome")
    elif event.name in {"result", "inference_paid", "reply_paid"}:
        times = _process(history, name).result_ns
        times.append(event.t_ns)
        if len(times) >= 2 * POINTS_MAX:
            del times[1::2]
        if event.name == "inference_paid":
            _process(history, name).claim_tiers.add(event.text("tier"))
    elif event.name == "refused_claim":
        _process(history, name).refused_claim_why = event.text("why")
    elif event.name == "refused_result":
        process = _process(history, name)
        process.refused += 1
        process.refused_why = event.text("why")
    elif event.name == "repeated":
        process = _process(history, name)
        process.repeated_ns = event.t_ns if process.repeated_ns is None else process.repeated_ns
        process.repeated = event.integer("times")
    elif event.name == "run_finished":
        history.finished = True


def _add_sample(history: History, event: Event, *, keep: bool) -> None:
    """Adds one epoch's sample. Unless `keep`, it only updates each process's latest samples."""
    if keep:
        history.node.append(
            NodeSample(event.t_ns, event.integer("price_ppm"), event.integer("power_mw"))
        )
    rows = event.fields.get("processes")
    if not isinstance(rows, list):
        raise ConfigError("invalid sample in events.jsonl: expected a list of processes")
    for row in cast("list[object]", rows):
        name, sample = _row(event.t_ns, row)
        process = _process(history, name)
        if process.died_ns is not None:
            continue
        if keep:
            process.samples.append(sample)
        before, process.final = process.final, sample
        if before is None or sample.energy_uj > before.energy_uj:
            process.last.append(sample)
            if len(process.last) > LAST_SAMPLES:
                del process.last[0]


def _row(t_ns: int, row: object) -> tuple[str, Sample]:
    """Parses one process row of a `sample` event.

    Raises:
        ConfigError: The row lacks the six columns described in docs/reference/run-files.md.
    """
    columns = cast("list[object]", row) if isinstance(row, list) else []
    name, state = (columns[0], columns[1]) if len(columns) == 6 else (None, None)
    if not isinstance(name, str) or not isinstance(state, str):
        raise ConfigError(f"invalid sample row in events.jsonl: {row!r}")
    bid_ppm, price_ppm, balance_credits, energy_uj = (
        as_integer(value, what=f"sample of {name}") for value in columns[2:]
    )
    return name, Sample(t_ns, state, bid_ppm, price_ppm, balance_credits, energy_uj)
