"""Starts a command's supervisor process and communicates with it over pipes."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, cast

from maxwell.errors import ConfigError, choices_hint
from maxwell.executor.cgroups import METERS, Cgroup
from maxwell.executor.kill import kill_all
from maxwell.executor.process_tree import HAS_CHILDREN, TICK_NS
from maxwell.executor.supervisor_protocol import MessageReader, send
from maxwell.util.descriptor_limit import INHERITED_DESCRIPTOR_LIMIT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from maxwell.executor.supervisor_protocol import Message

Streams: TypeAlias = "tuple[int | IO[Any] | None, int | IO[Any] | None, int | IO[Any] | None]"
"""Standard input, output and error, as `subprocess.Popen` takes them."""
PROCESSES_MAX: Final = 4_096
"""Maximum concurrent processes per command, to contain fork bombs."""


class Erasure(NamedTuple):
    """The memory that a command has released so far, and the memory that its exit releases."""

    freed_bytes: int = 0
    held_bytes: int = 0


class SupervisorChannel:
    """Controls a command's supervisor through its request and report pipes."""

    def __init__(self, requests: int, reports: int) -> None:
        self._requests = requests
        self._reports = MessageReader(reports)
        self.cpu_ns = 0
        self.own_cpu_ns = 0
        self.erasure = Erasure()
        self._group: Cgroup | None = None
        self._has_cleaned_up = False
        self._has_exited = False

    def prepare(
        self,
        argv: Sequence[str],
        *,
        environ: Mapping[str, str] | None = None,
        cores: int | None = None,
        memory_max: int | None = None,
        processes_max: int = PROCESSES_MAX,
        meter: str = "",
        cpus: Sequence[int] = (),
        is_held: bool = False,
        umask: int | None = None,
        erasure_tax: bool = False,
        runner_spec: bytes | None = None,
    ) -> None:
        """Prepares the command, which starts on the first call to `allow`.

        Args:
            argv: the command.
            environ: the environment; defaults to the supervisor's.
            cores: the number of cores to use; all available by default.
            memory_max: the tree's memory limit in bytes.
            processes_max: the tree's process limit.
            meter: one of `cgroups.METERS`, or empty for the first available. A forked
                supervisor uses the fork server's meter instead.
            cpus: the CPUs of the worker processes that host the command; overrides `cores`.
            is_held: whether a worker process schedules the command instead of the supervisor.
            umask: the file mode creation mask; inherited by default.
            erasure_tax: whether the command is taxed on the memory that it releases.
            runner_spec: the input of a VM's runner, if `argv` starts one.
        """
        request = {
            "argv": list(argv),
            "environ": None if environ is None else dict(environ),
            # Only a standalone command receives terminal signals.
            "group": 0 if is_held else os.getpgrp(),
            "cores": list(cpus) or _choose_cores(cores),
            "is_held": is_held,
            "memory_max": memory_max,
            "processes_max": processes_max,
            "files_max": INHERITED_DESCRIPTOR_LIMIT,
            "meter": meter,
            "umask": umask,
            "erasure_tax": erasure_tax,
            "runner_spec": runner_spec,
        }
        self._send(request)

    def fileno(self) -> int:
        """Returns the report pipe's descriptor, for `select`."""
        return self._reports.fileno()

    @property
    def closed(self) -> bool:
        """Whether the supervisor has closed the report pipe."""
        return self._reports.closed

    @property
    def cgroup(self) -> Cgroup | None:
        """The command's cgroup, once the supervisor has reported one."""
        return self._group

    def read(self) -> list[Message]:
        """Blocks until the supervisor sends reports, and returns them."""
        reports: list[Message] = []
        for report in self._reports.read():
            match report:
                case ("group", int(version), str(account), *others):
                    controllers = cast("list[str | None]", others)
                    self._group = Cgroup(version, account, *controllers)
                case ("erased", int(freed_bytes), int(held_bytes)):
                    self.erasure = Erasure(freed_bytes, held_bytes)
                case ("used", int(cpu_ns), *_) | ("gone", int(), int(cpu_ns), *_):
                    # If the supervisor was killed, the watchdog may report a lower total.
                    self.cpu_ns = max(self.cpu_ns, cpu_ns)
                    self.own_cpu_ns = max(self.own_cpu_ns, cast("int", report[-1]))
                    self._has_cleaned_up |= report[0] == "gone"
                    reports.append(report)
                case _:
                    reports.append(report)
        if self.closed and self._group is not None and not self._has_cleaned_up:
            # The supervisor and its watchdog may both have been killed.
            kill_all(self._group)
            self._group.remove()
            self._group = None
        return reports

    def _wait(self) -> None:
        """Reaps the child process, if this object started one."""

    def tree_settings(self, main: int, *, core_pj_per_ns: int) -> dict[str, object] | None:
        """Returns the settings that a worker process needs to pause and meter the command.

        Returns None if the command's process tree cannot be paused on this host.

        Args:
            main: the command's PID.
            core_pj_per_ns: the power draw of a busy core.
        """
        freezer = _signal_settings(main) if self._group is None else _cgroup_settings(self._group)
        return None if freezer is None else {"hold": freezer, "core_pj_per_ns": core_pj_per_ns}

    def allow(self, ceiling_ns: int, notice_ns: int) -> None:
        """Sets cumulative CPU time limits for the command's process tree.

        Args:
            ceiling_ns: the CPU time at which the tree is frozen.
            notice_ns: the CPU time at which the supervisor sends SIGTERM and reports immediately.
                Disabled if 0 or equal to the ceiling.
        """
        self._send("allow", ceiling_ns, notice_ns)

    def signal(self, number: int, *, whole_tree: bool = False) -> None:
        """Sends a signal to the command's main process, or to its whole process tree."""
        self._send("signal", int(number), whole_tree)

    def signal_tree(self, numbers: Iterable[int]) -> None:
        """Sends each signal, in order, to the command and all of its descendants."""
        for number in numbers:
            if number == signal.SIGKILL:
                self.kill()
            else:
                self.signal(number, whole_tree=True)

    def send_to_runner(self, *request: object) -> None:
        """Sends a request to a VM's runner; see `maxwell.vm.runner`."""
        self._send("vm", request)

    def kill(self) -> None:
        """Kills the command and all of its descendants."""
        self._send("kill")

    def close(
        self, timeout_s: float | None = None, on_report: Callable[[Message], None] | None = None
    ) -> bool:
        """Shuts down the supervisor, which kills the command, and waits for it to exit.

        Args:
            timeout_s: the timeout, or None to wait indefinitely.
            on_report: receives the remaining reports.

        Returns:
            Whether the supervisor has exited. If not, call this again.
        """
        if self._has_exited:
            return True
        if self._requests >= 0:
            os.close(self._requests)
            self._requests = -1
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while not self.closed:
            if deadline is not None:
                poller = select.poll()
                poller.register(self._reports, select.POLLIN)
                if not poller.poll(max(0, deadline - time.monotonic()) * 1_000):
                    return False
            for report in self.read():
                if on_report is not None:
                    on_report(report)
        os.close(self._reports.fileno())
        self._wait()
        self._has_exited = True
        return True

    def _send(self, *message: object) -> None:
        with suppress(BrokenPipeError):  # The supervisor's last report explains its exit.
            send(self._requests, *message)


class SupervisorHandle(SupervisorChannel):
    """Starts a standalone command's supervisor in a new interpreter.

    Args:
        environ: the command's environment; inherited by default.
        cwd: the working directory; inherited by default.
        streams: the standard streams, as for `subprocess.Popen`.
        inherits: whether to pass all other inheritable descriptors.

    Attributes:
        argv: the supervisor's command line.
        process: the watchdog, which is the supervisor's parent.

    Raises:
        OSError: the supervisor cannot be started, or `cwd` is not a directory.
    """

    def __init__(
        self,
        *,
        environ: Mapping[str, str] | None = None,
        cwd: str | None = None,
        streams: Streams = (None, None, None),
        inherits: bool = False,
    ) -> None:
        requests, request_writer = os.pipe()
        reports, report_writer = os.pipe()
        super().__init__(request_writer, reports)
        try:
            for descriptor in (requests, report_writer):
                os.set_inheritable(descriptor, True)
            self.argv = [*interpreter_argv("supervisor"), str(requests), str(report_writer)]
            self.process = subprocess.Popen(  # noqa: S603 - runs Maxwell itself
                self.argv,
                stdin=streams[0],
                stdout=streams[1],
                stderr=streams[2],
                env=environ,
                cwd=cwd,
                close_fds=not inherits,
                pass_fds=() if inherits else (requests, report_writer),
                process_group=0,
            )
        except OSError:
            os.close(self._requests)
            os.close(reports)
            raise
        finally:
            os.close(requests)
            os.close(report_writer)

    def _wait(self) -> None:
        self.process.wait()


def interpreter_argv(module: str) -> list[str]:
    """Returns the command line that runs an executor module's `main` in an isolated interpreter."""
    boot = (
        "import sys; sys.path.insert(0, sys.argv[1]); "
        f"from maxwell.executor.{module} import main; main()"
    )
    return [sys.executable, "-I", "-S", "-c", boot, str(Path(__file__).resolve().parents[2])]


def chosen_meter() -> str:
    """Returns the CPU accounting backend selected by `MAXWELL_METER`.

    Raises:
        ConfigError: MX1001 if the value is unknown.
    """
    meter = os.environ.get("MAXWELL_METER", "")
    if meter and meter not in METERS:
        raise ConfigError(
            f"invalid MAXWELL_METER: unknown CPU accounting backend {meter!r}",
            code="MX1001",
            hint=choices_hint(meter, METERS),
        )
    return meter


def _cgroup_settings(group: Cgroup) -> dict[str, object] | None:
    """Returns the files and values used to freeze and meter a cgroup."""
    version, accounting, freezer, *_ = group.address
    if freezer is None:
        return None
    first = version == 1
    return {
        "by": "group",
        "freezer": f"{freezer}/{'freezer.state' if first else 'cgroup.freeze'}",
        "frozen": "FROZEN" if first else "1",
        "thawed": "THAWED" if first else "0",
        "usage": f"{accounting}/{'cpuacct.usage' if first else 'cpu.stat'}",
        "usage_key": "" if first else "usage_usec",
        "threads": f"{accounting}/{'tasks' if first else 'cgroup.threads'}",
    }


def _signal_settings(main: int) -> dict[str, object] | None:
    """Returns settings for pausing a tree with signals, if `/proc` lists children."""
    if not HAS_CHILDREN:
        return None
    return {"by": "signals", "main": main, "tick_ns": TICK_NS}


def _choose_cores(count: int | None) -> list[int]:
    """Chooses cores from a PID-based offset, so that concurrent runs spread out."""
    cores = sorted(os.sched_getaffinity(0))
    if count is None or count >= len(cores):
        return []
    first = os.getpid() % len(cores)
    return [cores[(first + offset) % len(cores)] for offset in range(count)]
