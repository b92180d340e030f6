"""Starts a command's supervisor process and communicates with it over a socket.

The owner calls `prepare`, starts the command with `allow`, and calls `read` whenever the socket is
readable. `supervisor_protocol` lists the reports, which end with `gone` or `failed`. `close` shuts
the sending side, at which the supervisor kills what is left, and then reads until `closed`.
"""

from __future__ import annotations

import _socket as socket  # The public module is slow to import.
import json
import os
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple, cast

from maxwell.errors import ConfigError, MaxwellError, choices_hint
from maxwell.runtimes.command.cgroups import KILL_TIMEOUT_S, METERS, Cgroup
from maxwell.runtimes.command.process_tree import HAS_CHILDREN, TICK_NS, has_exited
from maxwell.runtimes.command.supervisor_protocol import (
    CONFINED,
    SANDBOX_VARIABLES,
    MessageReader,
    Sandbox,
    encode,
    send,
)
from maxwell.util.descriptor_limit import INHERITED_DESCRIPTOR_LIMIT

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from maxwell.runtimes.command.supervisor_protocol import Message

type Streams = tuple[int | IO[Any] | None, int | IO[Any] | None, int | IO[Any] | None]
"""Standard input, output and error, as `subprocess.Popen` takes them."""
PROCESSES_MAX: Final = 4_096
"""Maximum concurrent processes per command, to contain fork bombs."""
NO_CEILING_NS: Final = 1 << 62
"""An unlimited CPU allowance."""
RUNNABLE_PER_CORE_MAX: Final = 8
"""Runnable processes per core above which a supervisor only estimates memory use."""
_DIRECTORY: Final = Path(__file__).resolve().parent
SUPERVISOR_PATH: Final = str(_DIRECTORY / "bin" / "maxwell-supervisor")
"""The executable that `tools/build_supervisor.py` compiles."""
_NETWORK_SERVICES: Final = (
    "import sys; sys.path.insert(0, sys.argv[1]); "
    "from maxwell.runtimes.command.confine.network_services import main; main()"
)


class Erasure(NamedTuple):
    """The memory that a command has released so far, and the memory that its exit releases."""

    freed_bytes: int = 0
    held_bytes: int = 0


class SupervisorChannel:
    """Controls a command's supervisor through a socket from `channel_pair`, which it owns.

    Attributes:
        is_asleep: whether the supervisor of an idle job has stopped sampling; see `wake`.
        cgroup: the command's cgroup, once the supervisor has reported one.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._reports = MessageReader(descriptor)
        self._is_closing = False
        self.is_asleep = False
        self.cpu_ns = 0  # The total of the command's process tree, as last reported.
        self.own_cpu_ns = 0  # That of the supervisor itself.
        self.erasure = Erasure()
        self.cgroup: Cgroup | None = None
        self._main_pid = 0
        self._has_cleaned_up = False  # The supervisor has reported that no process is left.
        self._has_exited = False  # `close` has finished.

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
        fork_spec: bytes = b"",
        tty: bool = False,
        locks: Sequence[int] = (),
    ) -> None:
        """Prepares the command, which starts on the first call to `allow`.

        Args:
            environ: the environment; defaults to the supervisor's.
            cores: how many of `cpus` the command starts on; all by default.
            memory_max: the tree's memory limit in bytes.
            meter: one of `cgroups.METERS`, or empty for the first available. A forked
                supervisor uses the fork server's meter instead.
            cpus: the CPUs to choose from; by default, those that this process may use.
            is_held: whether a worker process schedules the command instead of the supervisor.
            umask: the file mode creation mask; inherited by default.
            erasure_tax: whether the command is taxed on the memory that it releases.
            runner_spec: the input of a VM's runner, if `argv` starts one.
            fork_spec: the input of the command's process, if a shared process has forked it.
            tty: whether the stdout of a forked supervisor's command is a pseudo-terminal.
            locks: descriptors that the supervisor keeps open until the last process is dead.
        """
        program, spec = ("command", fork_spec) if runner_spec is None else ("runner", runner_spec)
        sandbox = None
        if argv[0] == CONFINED:
            argv, environ = argv[1:], dict(os.environ if environ is None else environ)
            sandbox = _sandbox(*(environ.pop(name, "") for name in SANDBOX_VARIABLES))
        settings = {
            "program": program,
            "argv": _c_strings(argv),
            "environ": None if environ is None else _c_strings([*map("=".join, environ.items())]),
            "spec": spec,
            "sandbox": sandbox,
            # Only a standalone command receives terminal signals.
            "process_group": 0 if is_held else os.getpgrp(),
            "cpus": list(cpus) or sorted(os.sched_getaffinity(0) if cores else ()),
            "cores": cores or None,
            "is_scheduled": is_held,
            "memory_max": memory_max,
            "processes_max": processes_max,
            "files_max": INHERITED_DESCRIPTOR_LIMIT,
            "runnable_per_core_max": RUNNABLE_PER_CORE_MAX,
            "meter": meter,
            "umask": umask,
            "erasure_tax": erasure_tax,
            "tty": tty,
        }
        self._send("prepare", settings, locks=locks)

    def fileno(self) -> int:
        return self._descriptor

    @property
    def closed(self) -> bool:
        return self._reports.closed

    def has_command_exited(self) -> bool:
        """Asks Linux whether the main process has exited, which the supervisor reports later."""
        return self._main_pid > 0 and has_exited(self._main_pid)

    def read(self) -> list[Message]:
        """Blocks until the supervisor sends reports, and returns them."""
        reports: list[Message] = []
        for report in self._reports.read():
            match report:
                case ("group", int(version), bytes(accounting), *others):
                    paths = cast("list[bytes | None]", others)
                    self.cgroup = Cgroup.from_address(version, accounting, *paths)
                case ("ready", int(main_pid), _):
                    self._main_pid = main_pid
                    reports.append(report)
                case ("asleep",):
                    self.is_asleep = True
                case ("erased", int(freed_bytes), int(held_bytes)):
                    self.erasure = Erasure(freed_bytes, held_bytes)
                case ("used", int(cpu_ns), *_) | ("gone", int(), int(cpu_ns), *_):
                    # If the supervisor was killed, the watchdog may report a lower total.
                    self.cpu_ns = max(self.cpu_ns, cpu_ns)
                    self.own_cpu_ns = max(self.own_cpu_ns, cast("int", report[-1]))
                    self._has_cleaned_up |= report[0] == "gone"
                    reports.append(report)
                case ("failed", _):
                    self._has_cleaned_up = True
                    reports.append(report)
                case _:
                    reports.append(report)
        if self.closed and self.cgroup is not None and not self._has_cleaned_up:
            # The supervisor and its watchdog may both have been killed.
            self.cgroup.kill_and_wait(time.monotonic() + KILL_TIMEOUT_S)
            self.cgroup.remove()
            self.cgroup = None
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
        freezer = _signal_settings(main) if self.cgroup is None else _cgroup_settings(self.cgroup)
        return None if freezer is None else {"hold": freezer, "core_pj_per_ns": core_pj_per_ns}

    def allow(self, ceiling_ns: int, notice_ns: int) -> None:
        """Sets cumulative CPU time limits for the command's process tree.

        Args:
            ceiling_ns: the CPU time at which the tree is frozen.
            notice_ns: the CPU time at which the supervisor sends SIGTERM and reports immediately.
                Disabled if 0 or equal to the ceiling.
        """
        self._send("allow", _clamp_ns(ceiling_ns), _clamp_ns(notice_ns))

    def wake(self) -> None:
        """Makes the supervisor sample its job soon. Call this once an idle job has run."""
        self.is_asleep = False
        self._send("wake")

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

    def send_to_runner(self, name: str, *paths: str) -> None:
        """Sends a request to a VM's runner; see `maxwell.runtimes.vm.runner`."""
        self._send("vm", encode((name, *map(os.fsencode, paths))))

    def kill(self) -> None:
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
        if not (self._is_closing or self.closed):
            borrowed = socket.socket(fileno=self._descriptor)
            borrowed.setblocking(True)  # Undoes the effect of `socket.setdefaulttimeout`.
            borrowed.shutdown(socket.SHUT_WR)
            borrowed.detach()
        self._is_closing = True
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while not self.closed:
            if deadline is not None:
                poller = select.poll()
                poller.register(self._descriptor, select.POLLIN)
                if not poller.poll(max(0, deadline - time.monotonic()) * 1_000):
                    return False
            for report in self.read():
                if on_report is not None:
                    on_report(report)
        os.close(self._descriptor)
        self._wait()
        self._has_exited = True
        return True

    def _send(self, *message: object, locks: Sequence[int] = ()) -> None:
        if not (self._is_closing or self.closed):
            with suppress(ConnectionError):  # The supervisor's last report explains its exit.
                send(self._descriptor, *message, locks=locks)


class SupervisorHandle(SupervisorChannel):
    """Starts a standalone command's supervisor.

    Args:
        environ: the command's environment; inherited by default.
        cwd: the working directory; inherited by default.
        streams: the standard streams, as for `subprocess.Popen`.
        inherits: whether to pass all other inheritable descriptors.

    Attributes:
        argv: the supervisor's command line.
        process: the watchdog, which is the supervisor's parent.

    Raises:
        MaxwellError: MX1901 if the supervisor cannot be executed.
        OSError: no process can be created, or `cwd` is not a directory.
    """

    def __init__(
        self,
        *,
        environ: Mapping[str, str] | None = None,
        cwd: str | None = None,
        streams: Streams = (None, None, None),
        inherits: bool = False,
    ) -> None:
        own, remote = channel_pair()
        super().__init__(own)
        try:
            os.set_inheritable(remote, True)
            self.argv = [SUPERVISOR_PATH, "command", str(remote)]
            self.process = subprocess.Popen(  # noqa: S603 - runs Maxwell itself
                self.argv,
                stdin=streams[0],
                stdout=streams[1],
                stderr=streams[2],
                env=environ,
                cwd=cwd,
                close_fds=not inherits,
                pass_fds=() if inherits else (remote,),
                process_group=0,
            )
        except OSError as error:
            os.close(own)
            if error.filename == SUPERVISOR_PATH:
                raise MaxwellError(
                    f"failed to start {SUPERVISOR_PATH}: {error.strerror}",
                    code="MX1901",
                    hint="reinstall Maxwell, or run `make build` in a checkout",
                ) from None
            raise
        finally:
            os.close(remote)

    def _wait(self) -> None:
        self.process.wait()


def channel_pair() -> tuple[int, int]:
    """Returns the two ends of a new socket between Maxwell and a supervisor."""
    own, remote = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if socket.getdefaulttimeout() is not None:
        own.setblocking(True)
        remote.setblocking(True)
    return own.detach(), remote.detach()


def _sandbox(files: str, network: str, exec_socket: str, ports: str, fork_socket: str) -> Sandbox:
    services = (sys.executable, "-I", "-S", "-c", _NETWORK_SERVICES, str(_DIRECTORY.parents[2]))
    return Sandbox(
        files=[*map(bytes.fromhex, files.split(","))],
        exec_socket=os.fsencode(exec_socket) or None,
        services_argv=_c_strings(services if network or ports else ()),
        services_input=json.dumps([network, ports]).encode(),
        fork_socket=os.fsencode(fork_socket) or None,
    )


def _c_strings(strings: Collection[str]) -> tuple[int, bytes]:
    if (text := "\0".join((*strings, ""))).isascii():  # Every locale encodes this alike.
        return len(strings), text.encode()
    return len(strings), b"\0".join((*map(encode_text, strings), b""))


def encode_text(text: str) -> bytes:
    try:
        return os.fsencode(text)
    except UnicodeEncodeError:  # A file or a client can use characters that the locale lacks.
        return text.encode(errors="surrogatepass")


def _clamp_ns(cpu_ns: int) -> int:
    """Limits a CPU time to the protocol's range. A large budget can pay for centuries."""
    return max(0, min(cpu_ns, NO_CEILING_NS))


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
    version, accounting, freezer, *_ = group
    if freezer is None:
        return None
    is_v1 = version == 1
    return {
        "by": "group",
        "freezer": f"{freezer}/{'freezer.state' if is_v1 else 'cgroup.freeze'}",
        "frozen": "FROZEN" if is_v1 else "1",
        "thawed": "THAWED" if is_v1 else "0",
        "usage": f"{accounting}/{'cpuacct.usage' if is_v1 else 'cpu.stat'}",
        "usage_key": "" if is_v1 else "usage_usec",
        "threads": f"{accounting}/{'tasks' if is_v1 else 'cgroup.threads'}",
    }


def _signal_settings(main: int) -> dict[str, object] | None:
    """Returns settings for pausing a tree with signals, if `/proc` lists children."""
    if not HAS_CHILDREN:
        return None
    return {"by": "signals", "main": main, "tick_ns": TICK_NS}
