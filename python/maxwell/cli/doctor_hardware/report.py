"""Records all traces into a directory, and turns such a directory into a report."""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.cli.doctor_checks import Check, encode_report
from maxwell.cli.doctor_hardware.judge_gpu import judge_gpu
from maxwell.cli.doctor_hardware.judge_heat import judge_heat
from maxwell.cli.doctor_hardware.judge_rapl import judge_rapl
from maxwell.cli.doctor_hardware.judge_vm import judge_vm
from maxwell.cli.doctor_hardware.record_cpu import record_cpu
from maxwell.cli.doctor_hardware.record_gpu import record_gpu
from maxwell.cli.doctor_hardware.record_vm import record_vm
from maxwell.cli.doctor_hardware.redaction import redact
from maxwell.cli.doctor_hardware.trace import End, TraceWriter, Untested, read_trace
from maxwell.errors import ConfigError, MaxwellError
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from collections.abc import Callable

REPORT_FILE: Final = "report.json"
_PARTS: Final = (
    ("cpu.jsonl", record_cpu, (judge_rapl, judge_heat)),
    ("gpu.jsonl", record_gpu, (judge_gpu,)),
    ("vm.jsonl", record_vm, (judge_vm,)),
)


def create_directory(path: Path | None) -> Path:
    """Returns an empty directory: `path`, or the first unused `maxwell-hardware-N`.

    Raises:
        ConfigError: MX1020 if it contains files, MX1002 if it cannot be written.
    """
    names = (Path(f"maxwell-hardware-{number}") for number in count(1))
    path = path or next(name for name in names if not os.path.lexists(name))
    hint = "choose a new or empty directory with --out"
    try:
        path.mkdir(parents=True, exist_ok=True)
        if any(path.iterdir()):
            raise ConfigError(f"{path} is not empty", code="MX1020", hint=hint)
        (path / REPORT_FILE).touch(exist_ok=False)
    except OSError as error:
        message = f"cannot write to {path}: {error.strerror}"
        raise ConfigError(message, code="MX1002", hint=hint) from error
    return path


def record(directory: Path, progress: Callable[[str], None]) -> bool:
    """Runs the load tests; returns False if interrupted. The report is valid at every moment."""

    def save_report() -> None:
        put_file(directory / REPORT_FILE, encode_report(_judge(directory)))

    try:
        with suppress(KeyboardInterrupt):
            for name, recorder, _ in _PARTS:
                save_report()
                with (directory / name).open("xb") as file:
                    trace = TraceWriter(file, progress)
                    try:
                        recorder(trace)
                    except (MaxwellError, OSError) as error:
                        trace.write(Untested(f"recording {name}", "failed", redact(str(error))))
                    else:
                        trace.write(End())
            return True
        return False
    finally:
        save_report()


def replay(directory: Path) -> list[Check]:
    """Judges a directory's traces without reading this machine's hardware.

    Raises:
        ConfigError: MX1002 if there is no trace, or one is invalid.
    """
    if not any(os.path.exists(directory / name) for name, _, _ in _PARTS):
        raise ConfigError(
            f"no readable hardware traces in {directory}",
            code="MX1002",
            hint="give a directory that `maxwell doctor --hardware` wrote",
        )
    return _judge(directory)


def _judge(directory: Path) -> list[Check]:
    checks: list[Check] = []
    for name, _, judges in _PARTS:
        trace = read_trace(directory / name)
        checks += [
            Check(name=each.name, status=each.status, detail=each.reason)
            for each in trace.select(Untested)
        ]
        if trace.select(End):
            checks += [check for judge in judges for check in judge(trace)]
        else:
            detail = "the recording did not finish, so it is not judged"
            checks.append(Check(name=name, status="incomplete", detail=detail))
    return checks
