"""The trace format: JSON Lines with a versioned header, the records and an end marker.

Each line is written at once, so a killed recording is a valid trace without the marker. A new
field needs a default, and a new record must be optional; any other change needs a new version of
`SCHEMA`.
"""

from __future__ import annotations

import json
import time
from typing import TYPE_CHECKING, Annotated, BinaryIO, Final, Literal

import msgspec

from maxwell.errors import ConfigError
from maxwell.util.machine_label import current_machine_label
from maxwell.util.user_file_io import read_file
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

SCHEMA: Final = "maxwell.hardware-trace/1"
TRACE_BYTES_MAX: Final = 64 << 20
"""A GPU takes less than 1 MiB, and so does the CPU."""
BLIND_SAMPLES_MAX: Final = 10
"""This many unreadable temperatures fail the sensor, and stop the load if they are consecutive."""

Amount = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
Millidegrees = Annotated[int, msgspec.Meta(ge=-273_000, le=1_000_000)]
CpuPhase = Literal["idle", "one thread", "all threads", "cooling"]
GpuPhase = Literal[
    "idle", "context", "load", "frozen", "waiting", "heavy", "light", "confined", "budget"
]
"""The first four measure a card with no process, an idle CUDA context, a load, and that load
stopped. `waiting` is not judged. The others are billed jobs: at duty cycles of 75 % and 25 %, in a
sandbox, and one that runs until its budget stops it.
"""


class Header(msgspec.Struct, frozen=True):
    """The first line."""

    schema: str
    version: str = ""
    machine: str = ""


class End(msgspec.Struct, frozen=True, tag="end"):
    """The last line of a complete trace."""


class Untested(msgspec.Struct, frozen=True, tag="untested"):
    """A test that did not run, because its hardware is absent, busy or broken."""

    name: str
    status: Literal["skipped", "failed"]
    reason: str


class CpuModel(msgspec.Struct, frozen=True, kw_only=True, tag="cpu_model"):
    """The power that Maxwell would assume for this machine without RAPL."""

    idle_mw: Amount
    thread_mw: Amount
    thread_min_mw: Amount
    thread_max_mw: Amount


class Rapl(msgspec.Struct, frozen=True, tag="rapl"):
    """The counters that were summed."""

    zones: tuple[str, ...]
    warning: str = ""


class Sensor(msgspec.Struct, frozen=True, tag="sensor"):
    """The temperature sensors that heat control selects."""

    name: str
    warning: str = ""


class CpuSample(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag="cpu"):
    """The interval since the previous sample. None means unreadable."""

    phase: CpuPhase
    threads: Amount
    elapsed_us: Annotated[int, msgspec.Meta(ge=1, le=1 << 62)]
    busy_us: Amount | None
    """The whole machine's CPU time."""
    energy_uj: Amount | None
    temperature_mc: Millidegrees | None
    """The reading of the sensor that is nearest to its limit."""
    limit_mc: Millidegrees
    gaps: tuple[str, ...] = ()


class LoadStopped(msgspec.Struct, frozen=True, tag="load_stopped"):
    """The CPU load was ended early, or never started, to protect the processor."""

    reason: str


class Gpu(msgspec.Struct, frozen=True, kw_only=True, tag="gpu_card"):
    """A card, identified only by its index."""

    card: Amount
    name: str
    driver_version: str
    limit_mw: Amount


class GpuSample(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag="gpu"):
    """A `maxwell.energy.gpu.readings.Reading` without identifiers. Energies are cumulative."""

    card: Amount
    phase: GpuPhase
    at_ms: Amount
    total_uj: Amount
    integrated_uj: Amount
    power_mw: Amount | None
    processes: Amount
    source: str = "counter"
    counter_frozen: bool = False


class GpuUnpolled(msgspec.Struct, frozen=True, kw_only=True, tag="gpu_unpolled"):
    """The counter's advance under the load of the `load` phase, while the card was not polled."""

    card: Amount
    elapsed_ms: Amount
    counted_uj: Amount


class GpuJob(msgspec.Struct, frozen=True, kw_only=True, tag="gpu_job"):
    """The result of the load under `maxwell run --gpus 1`."""

    card: Amount
    phase: GpuPhase
    failure: str = ""
    visible_cards: Amount = 0
    is_assigned_card: bool = False
    billed_uj: Amount = 0
    """The GPU's part of the bill."""
    cpu_uj: Amount = 0
    budget_uj: Amount = 0
    reserve_uj: Amount = 0
    """The overrun that the bill allows for."""
    is_stopped: bool = False
    warnings: tuple[str, ...] = ()


class VmBoot(msgspec.Struct, frozen=True, kw_only=True, tag="vm_boot"):
    """The result of a boot, snapshot and restore."""

    monitor: str
    version: str
    is_emulated: bool
    duration_ms: Amount
    failure: str


Record = (
    End
    | Untested
    | CpuModel
    | Rapl
    | Sensor
    | CpuSample
    | LoadStopped
    | Gpu
    | GpuSample
    | GpuUnpolled
    | GpuJob
    | VmBoot
)


class TraceWriter:
    """Appends records to a new trace. `progress` tells the user about each slow step."""

    def __init__(self, file: BinaryIO, progress: Callable[[str], None]) -> None:
        self._file = file
        self.progress = progress
        self.start_ns = time.monotonic_ns()
        self.write(Header(SCHEMA, __version__, current_machine_label()))

    def write(self, record: Header | Record) -> None:
        self._file.write(msgspec.json.encode(record) + b"\n")
        self._file.flush()


class Trace:
    """The records of one file."""

    def __init__(self, records: Sequence[Record]) -> None:
        self._records = records

    def select[T](self, kind: type[T]) -> list[T]:
        return [record for record in self._records if isinstance(record, kind)]


def read_trace(path: Path) -> Trace:
    """Reads a trace. A missing file is empty, and a partly written last line is ignored.

    Raises:
        ConfigError: MX1002 if the file is unreadable, invalid or of another version.
    """

    def invalid(cause: str) -> ConfigError:
        hint = "replay the unchanged files with the release that wrote them, or a later one"
        return ConfigError(f"cannot read the trace {path}: {cause}", code="MX1002", hint=hint)

    try:
        data = read_file(path, TRACE_BYTES_MAX)
        lines = data.decode(json.detect_encoding(data), "replace").split("\n")
    except FileNotFoundError:
        return Trace(())
    except OSError as error:
        raise invalid(str(error.strerror)) from error
    decoder: msgspec.json.Decoder[Record] = msgspec.json.Decoder(Record)
    records: list[Record] = []
    for number, line in enumerate(lines, 1):
        try:
            if number == 1:
                if (schema := msgspec.json.decode(line, type=Header).schema) != SCHEMA:
                    raise invalid(f"its format is {schema[:50]!r}, not {SCHEMA!r}")
            elif line.strip():
                records.append(decoder.decode(line))
        except (msgspec.DecodeError, RecursionError) as error:
            if number < len(lines):
                raise invalid(f"line {number}: {error}") from error
    return Trace(records)
