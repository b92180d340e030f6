"""The runner: the process that represents a VM's command on the host.

The supervisor starts it in the job's cgroup, so its work is billed and paused with the job. It is
the monitor's parent, forwards signals to the guest and exits with the command's status.

It reads requests from the supervisor, `("suspend", directory)`, `("resume",)` and `("finish",)`,
which kills the command but not the VM. It sends these reports, one per packet:

    ("vm", "running")                     the command has started or resumed
    ("vm", "suspending" or "stopping")    erasure is no longer counted; not relayed to Maxwell
    ("vm", "suspended", size_bytes)       the VM is on disk, and its memory has been released
    ("vm", "suspend_failed", message)     the VM keeps running
    ("vm", "exited"[, "warned"])          the command has ended, and its files are being copied back
    ("vm", "missing", text)               describes the files that have yet to arrive
    ("vm", "saved")                       all files have arrived
    ("vm", "warning", text)
    ("vm", "out_of_memory")
    ("vm", "failed", code, message, hint) the runner is about to exit

After a suspension, it executes a small *placeholder* with the same PID and descriptors. At the next
request, that executes the runner again, with a `Launch` whose `connections` is not None.

Because the runner is frozen with its job, its timeouts count only the time in which it could run,
and it must not hold a lock that other jobs need.
"""

from __future__ import annotations

import errno
import json
import os
import resource
import shutil
import signal
import sys
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

import msgspec

from maxwell.errors import GuestError, MaxwellError, ModuleError, VmError
from maxwell.runtimes.command.exit_status import orphan_warning
from maxwell.runtimes.command.job_listeners import open_listeners
from maxwell.runtimes.command.supervisor_protocol import PACKET_BYTES_MAX, decode, encode
from maxwell.runtimes.vm import checkpoint
from maxwell.runtimes.vm.disk.directory import link_drives, prepare_disk, restarts_from_disk
from maxwell.runtimes.vm.images.usage import hold_image, pin_image
from maxwell.runtimes.vm.monitors.base import BOOT_TIMEOUT_S
from maxwell.runtimes.vm.monitors.factory import create_monitor
from maxwell.runtimes.vm.protocol import Kind, SignalTarget
from maxwell.runtimes.vm.session import Session, SessionState
from maxwell.runtimes.vm.spec import AGENT_PATH, Launch
from maxwell.runtimes.vm.timeout import STEP_S, ActiveTimeout
from maxwell.util.durability import sync_path
from maxwell.util.raw_terminal import raw_terminal
from maxwell.util.syscalls import memory_file

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.runtimes.vm.session import CommandExit

SUSPEND_TIMEOUT_S: Final = 300
IDLE_S: Final = 1.0
"""The interval at which a job in the background checks whether it may read the terminal."""
STALLED_OUTPUT_TIMEOUT_S: Final = 5
"""The time that a terminated job waits for a reader of its output, and any job for a client."""
WARNING_SIGNAL: Final = signal.SIGPWR
"""The supervisor's request to send SIGTERM to every process in the guest."""
REPORT_CHARACTERS_MAX: Final = 2_000
MISSING_INTERVAL_S: Final = 1.0
MISSING_NAMES_MAX: Final = 3
WARNINGS_MAX: Final = 100
"""Limit on the warnings about files, whose number the guest controls."""
_TERMINATING: Final = frozenset({signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM})
_SIGNALS: Final[dict[int, SignalTarget]] = {
    # A terminal sends these to the whole process group.
    signal.SIGHUP: SignalTarget.GROUP,
    signal.SIGINT: SignalTarget.GROUP,
    signal.SIGQUIT: SignalTarget.GROUP,
    signal.SIGTSTP: SignalTarget.GROUP,
    signal.SIGCONT: SignalTarget.GROUP,
    signal.SIGWINCH: SignalTarget.GROUP,
    signal.SIGTERM: SignalTarget.MAIN,
    signal.SIGALRM: SignalTarget.MAIN,
    signal.SIGUSR1: SignalTarget.MAIN,
    signal.SIGUSR2: SignalTarget.MAIN,
    WARNING_SIGNAL: SignalTarget.ALL,
}


class Runner:
    """Runs one VM until its command exits. `control` is the socket to the supervisor.

    `_start` resumes a checkpoint, or else restores a template or boots. `_serve` relays until the
    command exits or `_suspend` replaces this process. `_finish` then drains files and output.
    """

    def __init__(self, launch: Launch, control: int) -> None:
        self._launch = launch
        self._spec = launch.spec
        self._command = launch.spec.command
        self._control = control
        self._listeners = launch.listeners
        self._monitor = create_monitor(launch.spec.machine, launch.spec.sandbox)
        self._signals, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        self._is_stop_requested = False  # Ctrl-Z was forwarded, so stop once the command has.
        self._received: set[int] = set()  # The signals so far.
        self._warning_count = 0

    def run(self) -> int:
        """Returns the command's exit code or negated signal number."""
        launch = self._launch
        while launch.is_dormant and self._read_request() != ("resume",):
            pass
        if launch.connections is not None and self._read_request() != ("resume",):
            self._become_placeholder(launch)
        try:
            self._start()
            try:
                # Ctrl-C reaches this process before the command starts and after it exits.
                with raw_terminal() if self._command.has_terminal else nullcontext():
                    result = self._serve()
                return self._finish(result)
            except MaxwellError, _SignalledError:
                self._report_missing()
                raise
            finally:
                self._session.transfer.close()
        except OSError as error:
            name = f": {error.filename}" if error.filename else ""
            raise VmError(f"failed to run the VM: {error.strerror}{name}") from error
        finally:
            with self._monitor:
                self.report("stopping")

    def report(self, *texts: str) -> None:
        # A message may contain a file name that is not UTF-8.
        valid = (text[:REPORT_CHARACTERS_MAX].encode(errors="backslashreplace") for text in texts)
        os.write(self._control, encode(("vm", *map(bytes.decode, valid))))

    def _start(self) -> None:
        spec, state = self._spec, SessionState()
        self._listeners = self._listeners or open_listeners(spec.listeners)
        hold_image(spec.machine.root)
        if spec.checkpoint:
            snapshot = Path(spec.checkpoint)
            self._command = checkpoint.verify_snapshot(snapshot).command
            data = (snapshot / checkpoint.SESSION).read_bytes()
            state = msgspec.convert(json.loads(data), SessionState, str_keys=True)
            self._start_monitor(snapshot, state)
        else:
            for text in spec.warnings:
                self.report("warning", text)
            if restarts_from_disk(spec) or not self._restore_template(state):
                self._start_monitor(None, state)
            self._session.start()
        timeout = ActiveTimeout(BOOT_TIMEOUT_S, "start")
        self._wait_until(lambda: state.start_errno is not None, timeout)
        if state.start_errno:
            raise _exec_error(self._command.argv[0], state.start_errno)
        for port in spec.services.gateway_ports:
            self._session.add_gateway_port(port)
        self.report("running")

    def _restore_template(self, state: SessionState) -> bool:
        """Returns False if the template has been evicted, or the monitor rejects it."""
        spec, template = self._spec, Path(self._spec.template)
        if not (spec.template and (template / checkpoint.MANIFEST).exists()):
            return False
        try:
            self._start_monitor(template, state)
        except FileNotFoundError:
            pass  # Another runner has just discarded it.
        except VmError as error:
            if error.code != "MX2100":
                raise
            from maxwell.runtimes.vm.templates import discard_template

            discard_template(template)
            self.report("warning", f"booted, because its template was rejected: {error.message}")
        else:
            return True
        self._monitor.close()
        self._monitor = create_monitor(spec.machine, spec.sandbox)
        return False

    def _start_monitor(self, snapshot: Path | None, state: SessionState) -> None:
        """Boots or restores the VM, and wakes its agent."""
        spec, timeout = self._spec, ActiveTimeout(BOOT_TIMEOUT_S, "start")
        self._monitor.start(snapshot, timeout, prepare_disk(spec, snapshot))
        self._session = Session(self._monitor, spec, self._command, state, self._listeners)
        if spec.checkpoint:
            # The command stays frozen until WAKE, so it can never run twice from this state.
            Path(spec.checkpoint, checkpoint.MANIFEST).unlink()
            sync_path(Path(spec.checkpoint))
            shutil.rmtree(spec.checkpoint, ignore_errors=True)
            self._session.restore(self._launch.connections)
        for number in _SIGNALS:
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, lambda number, frame: None)
        signal.pthread_sigmask(signal.SIG_SETMASK, [])
        self._wake(timeout)
        if snapshot is None:
            self._wake(timeout)  # The first WAKE's time was out of date by the end of the boot.

    def _wake(self, timeout: ActiveTimeout) -> None:
        channel = self._session.channel
        channel.wake(timeout)
        self._wait_until(lambda: channel.is_awake, timeout)

    def _serve(self) -> CommandExit:
        session = self._session
        while session.state.exit is None:
            listeners = session.inbound.descriptors()
            ready = session.poll(IDLE_S, (self._signals, self._control, *listeners))
            session.inbound.accept(ready)
            if self._signals in ready:
                self._forward_signals()
            if self._control in ready:
                match self._read_request():
                    case ("suspend", bytes(directory)):
                        self._suspend(Path(os.fsdecode(directory)))
                    case ("finish",):
                        # ALL sends only SIGTERM. The agent kills what outlives the command.
                        self._signal(signal.SIGKILL, SignalTarget.GROUP)
                        self._signal(signal.SIGKILL, SignalTarget.MAIN)
                    case _:
                        self.report("running")
            if session.is_stopped and self._is_stop_requested:
                # Stop as the command did, so that the shell shows a stopped job.
                os.kill(os.getpid(), signal.SIGSTOP)
                self._continue_command()
            self._report_file_warnings()
            self._report_write_failure()
        return session.state.exit

    def _finish(self, result: CommandExit) -> int:
        """Copies the remaining output and files, and returns the command's status."""
        session = self._session
        if result.is_out_of_memory:
            self.report("out_of_memory")
        is_warned = WARNING_SIGNAL in self._received
        self.report("exited", *["warned"] * is_warned)
        if count := result.orphan_count:
            self.report("warning", orphan_warning(count))
        # Signals that the command survived are not requests to end the job.
        self._received &= {-result.status}  # Keeps only the signal that killed it, if any.
        # The result of an earlier change set decides whether the last one must repeat it.
        self._drain_files()
        session.sync_files()
        self._drain_files()
        self._report_file_warnings()
        if not (reason := session.state.files_error or session.write_failure):
            self.report("saved")
        self._drain_output()
        self._drain_connections()
        if reason:
            raise VmError(
                reason,
                code="MX2107",
                hint=f"the command exited with status {result.status}, but not all of its changes "
                "were saved; check the free space and permissions of the directory",
            )
        return result.status

    def _drain_files(self) -> None:
        """Keeps copying through SIGTERM and a bankruptcy warning, but not through Ctrl-C."""
        report_at_s = time.monotonic() + MISSING_INTERVAL_S
        while not self._session.is_synced:
            if time.monotonic() >= report_at_s:  # The runner may be killed at any time.
                self._report_missing()
                report_at_s = time.monotonic() + MISSING_INTERVAL_S
            ready = self._session.poll(IDLE_S, (self._signals,))
            if ready and signal.SIGINT in self._take_signals():
                self.report("warning", "interrupted before all changed files were copied back")
                raise _SignalledError(signal.SIGINT)

    def _report_missing(self) -> None:
        missing = self._session.transfer.missing()
        if not missing.paths:
            return
        names = ", ".join(repr(path[-100:]) for path in missing.paths[-MISSING_NAMES_MAX:])
        count = "an unknown number of files"
        if missing.is_complete and self._session.state.exit is not None:
            count = f"up to {len(missing.paths):,} file{'s' * (len(missing.paths) > 1)}"
        self.report("missing", f"{count}, including {names}")

    def _drain_output(self) -> None:
        """Waits for the reader of the output, but only briefly if the job is being terminated."""
        timeout: ActiveTimeout | None = None
        while self._session.has_output:
            if self._received & _TERMINATING:
                timeout = timeout or ActiveTimeout(STALLED_OUTPUT_TIMEOUT_S, "write its output")
                if timeout.has_expired():
                    self.report("warning", "its last output was discarded, because nothing read it")
                    return
            if self._session.poll(STEP_S if timeout else IDLE_S, (self._signals,)):
                self._take_signals()

    def _drain_connections(self) -> None:
        """Delivers the guest's last responses for as long as their clients keep reading."""
        session, timeout = self._session, ActiveTimeout(STALLED_OUTPUT_TIMEOUT_S, "respond")
        while session.inbound.has_output:
            if timeout.has_expired():
                self.report("warning", "closed a connection whose client had not read all its data")
                return
            before_bytes = session.delivered_bytes
            if session.poll(STEP_S, (self._signals,)):
                self._take_signals()
            if session.delivered_bytes > before_bytes and not self._received & _TERMINATING:
                timeout.restart()

    def _report_file_warnings(self) -> None:
        for text in self._session.transfer.take_warnings():
            self._warn_about_files(text[:1_000])

    def _report_write_failure(self) -> None:
        if failure := self._session.write_failure:
            self._session.write_failure = ""
            self._warn_about_files(f"{failure[:1_000]}; retrying when the command exits")

    def _warn_about_files(self, text: str) -> None:
        self._warning_count += 1
        if self._warning_count <= WARNINGS_MAX:
            self.report("warning", text)
        elif self._warning_count == WARNINGS_MAX + 1:
            self.report("warning", "further warnings about the VM's files are omitted")

    def _wait_until(self, condition: Callable[[], bool], timeout: ActiveTimeout) -> None:
        while not condition():
            timeout.check()
            if self._session.poll(STEP_S, (self._signals,)):
                self._forward_signals()

    def _read_request(self) -> object:
        data = os.read(self._control, PACKET_BYTES_MAX)
        if not data:
            raise VmError("the VM's supervisor has exited")
        return decode(data)

    def _take_signals(self) -> bytes:
        with suppress(BlockingIOError):
            numbers = os.read(self._signals, 4_096)
            self._received.update(numbers)
            return numbers
        return b""

    def _forward_signals(self) -> None:
        session = self._session
        for number in self._take_signals():
            if number == signal.SIGCONT:
                self._continue_command()
                continue
            target = _SIGNALS[number]
            number = signal.SIGTERM if number == WARNING_SIGNAL else number
            if number == signal.SIGWINCH:
                session.resize()
            elif session.state.start_errno is None and number != signal.SIGTSTP:
                raise _SignalledError(number)  # No command has started that could receive it.
            if number == signal.SIGTSTP:
                self._is_stop_requested, session.is_stopped = True, False
            self._signal(number, target)

    def _continue_command(self) -> None:
        # Without a freezer, the scheduler also sends SIGCONT, for every time slice.
        if self._is_stop_requested or self._session.is_stopped:
            self._is_stop_requested = self._session.is_stopped = False
            self._signal(signal.SIGCONT, SignalTarget.GROUP)

    def _signal(self, number: int, target: SignalTarget) -> None:
        self._session.channel.send(Kind.SIGNAL, number, bytes([target]))

    def _suspend(self, directory: Path) -> None:
        """Writes a checkpoint and replaces this process. Returns only if the VM keeps running."""
        session, timeout = self._session, ActiveTimeout(SUSPEND_TIMEOUT_S, "suspend")
        # Signals stay pending until the VM runs again.
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        self._forward_signals()
        # A suspended job may be ended without running again, so save its files first.
        session.sync_files()
        self._wait_until(lambda: session.is_synced, timeout)
        self._report_file_warnings()
        self._report_write_failure()
        session.channel.quiesce()
        self._wait_until(lambda: not session.channel.is_awake, timeout)
        session.poll(0)
        self.report("suspending")
        try:
            size_bytes = self._write_checkpoint(directory, timeout)
        except OSError as error:
            shutil.rmtree(directory, ignore_errors=True)
            self._monitor.resume(timeout)
            self._wake(timeout)
            self.report("suspend_failed", f"failed to write the VM's snapshot: {error.strerror}")
            signal.pthread_sigmask(signal.SIG_SETMASK, [])
            return
        self._monitor.close()
        session.transfer.close()
        spec = msgspec.structs.replace(self._spec, checkpoint=str(directory))
        self._become_placeholder(Launch(spec, session.durable_connections(), size_bytes))

    def _write_checkpoint(self, directory: Path, timeout: ActiveTimeout) -> int:
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(mode=0o700, parents=True)
        state = checkpoint.encode_json(self._session.snapshot())
        (directory / checkpoint.SESSION).write_bytes(state)
        pin_image(self._spec.machine.root, directory)
        self._monitor.save(directory, timeout)
        if self._spec.machine.disk_bytes:
            link_drives(Path(self._spec.disk), directory)
        return checkpoint.write_manifest(directory, self._spec.machine, self._command).size_bytes

    def _become_placeholder(self, launch: Launch) -> NoReturn:
        """Executes a small program that starts this one again when the next request arrives."""
        report_fd = memory_file(encode(("vm", "suspended", launch.snapshot_bytes)))
        launch = msgspec.structs.replace(launch, report_fd=report_fd, listeners=self._listeners)
        launch_fd = memory_file(checkpoint.encode_json(launch))
        for descriptor in (
            self._control,
            launch_fd,
            report_fd,
            *self._listeners,
            *(launch.connections or {}).values(),
        ):
            os.set_inheritable(descriptor, True)
        runner = (*sys.orig_argv[:-2], str(self._control), str(launch_fd))
        argv = ["maxwell-vm-agent", "placeholder", str(self._control), str(report_fd), *runner]
        os.execv(AGENT_PATH, argv)  # noqa: S606 - Maxwell's own program


class _SignalledError(Exception):
    """A fatal signal arrived before the command had started or after it had exited."""


def _exec_error(program: str, number: int) -> MaxwellError:
    if number == errno.ENOENT:
        return ModuleError(
            f"command not found in the VM: {program}",
            code="MX1105",
            hint="the program, and the interpreter of a script, must be in the image or the "
            "working directory; see `maxwell image --help`. Excluded paths and virtual "
            "environments are not copied in; share an environment with, say, `--dir .venv`",
        )
    return GuestError(
        f"failed to execute {program} in the VM: {os.strerror(number)}",
        code="MX1208",
        hint="check that the file is an executable for x86-64 Linux",
    )


def main() -> NoReturn:
    """Runs a VM. The last two arguments are the control socket and a file with the `Launch`."""
    control, launch_fd = map(int, sys.argv[-2:])
    with open(launch_fd, "rb") as file:
        launch = msgspec.convert(json.load(file), Launch, str_keys=True)
    if launch.report_fd is not None:
        os.close(launch.report_fd)
    runner = Runner(launch, control)
    try:
        status = runner.run()
    except _SignalledError as error:
        status = -error.args[0]
    except MaxwellError as error:
        runner.report("failed", error.code, error.message, error.hint or "")
        status = error.exit_code
    if status < 0:
        # A stop signal would leave this process running, and a guest can claim any signal.
        stops = {signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU}
        _exit_with_signal(signal.SIGKILL if -status in stops else -status)
    os._exit(status)


def _exit_with_signal(number: int) -> NoReturn:
    """Terminates this process with a signal, without dumping core."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(OSError, ValueError):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    os.kill(os.getpid(), number)
    os._exit(128 + number)
