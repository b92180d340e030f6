"""`maxwell submit --wait`: attaches local stdio to a submitted process."""

from __future__ import annotations

import os
import signal
import stat
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.batch.runs.pause_notices import warn_while_waiting
from maxwell.batch.views.advice import cut_warning
from maxwell.cli import EXIT_INTERRUPTED, EXIT_PIPE
from maxwell.cli.ui.batch_progress import show_batch_progress
from maxwell.cli.ui.console import print_maxwell_error, print_note, print_warning
from maxwell.cli.ui.process_notices import announce, print_bill
from maxwell.cli.ui.threshold_outcome import report_exit_code
from maxwell.cli.ui.vm_progress import show_vm_preparation
from maxwell.config.job_rules import requests_vm
from maxwell.errors import MaxwellError, NodeError
from maxwell.records.log_files import STDERR, STDOUT
from maxwell.util import fdio
from maxwell.util.signal_wakeup import wake_on_signals

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator
    from types import FrameType

    from maxwell.cli.options.output_flags import Settings
    from maxwell.client.sync import SyncNode, SyncProcess
    from maxwell.records.api.models import Process, Submission

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_NOTICE_AFTER_S: Final = 1.0
_READ_BYTES: Final = 1 << 16


class InterruptHandler:
    """Kills submitted processes on the first signal and stops waiting on the second.

    Enter `installed` before submitting, and call `watch` once the node has named the processes.
    A signal between the two only sets `interrupted`, and `watch` then does the killing.
    """

    def __init__(self, on_interrupt: Callable[[], None] | None = None) -> None:
        self._on_interrupt = on_interrupt
        self._processes: list[SyncProcess] | None = None
        self._done = threading.Event()
        self._interrupted_s = 0.0
        self.interrupted = False

    def watch(self, processes: list[SyncProcess]) -> None:
        self._processes = processes
        if self.interrupted:
            self._kill_all()

    @contextmanager
    def installed(self) -> Generator[None]:
        """Installs temporary handlers for SIGINT, SIGTERM and SIGHUP."""
        before = {number: signal.getsignal(number) for number in _SIGNALS}
        # Preserve ignored signals, for example in a background job.
        handled = [number for number, handler in before.items() if handler != signal.SIG_IGN]
        for number in handled:
            signal.signal(number, self._on_signal)
        try:
            yield
        finally:
            self._done.set()
            for number in handled:
                signal.signal(number, before[number])

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        del frame
        now_s = time.monotonic()
        if self.interrupted:
            # timeout(1) signals its child and then its group, before our kill can have been sent.
            # Such a quick repeat is therefore not a second signal, unless it is Ctrl-C.
            if number != signal.SIGINT and now_s - self._interrupted_s < _NOTICE_AFTER_S:
                return
            raise KeyboardInterrupt
        self._interrupted_s = now_s
        self.interrupted = True
        if self._on_interrupt is not None:
            self._on_interrupt()
        if self._processes is not None:
            # Use a thread: the signal may have interrupted a response read.
            threading.Thread(target=self._kill_all, daemon=True).start()
            threading.Thread(target=self._announce_wait, daemon=True).start()

    def _kill_all(self) -> None:
        for process in self._processes or ():
            with suppress(MaxwellError):  # The process already exited.
                process.kill("interrupted by the user")

    def _announce_wait(self) -> None:
        if not self._done.wait(_NOTICE_AFTER_S):
            print_note(
                "maxwell: waiting for jobs to stop and for model calls in flight to show their "
                "true cost; Ctrl-C skips the wait"
            )


def run_attached(node: SyncNode, work: Submission, settings: Settings) -> int:
    """Submits work to a node and waits for it to finish.

    Forwards stdio, unless the work is a fleet or a batch. Returns the exit code that `maxwell run`
    would return for the same target.
    """
    is_fleet = work.fleet is not None
    is_batch = work.tasks is not None or work.is_retry or "count" in (work.process or {})
    is_single = work.process is not None and not is_batch
    forwards_stdin = is_single and "stdin" not in (work.process or {}) and _has_input()
    if forwards_stdin and work.carry:
        # A job with an open input cannot leave this node, which defeats `--carry`. So forward
        # only real input, and not a character device such as a terminal or /dev/null.
        forwards_stdin = not stat.S_ISCHR(os.fstat(0).st_mode)
        if forwards_stdin:
            print_warning(
                "--carry is ignored because --wait passes standard input through; "
                "use --input FILE, or redirect from /dev/null"
            )
    if forwards_stdin and requests_vm(work.process or {}):
        # Attaching /dev/null would pin a VM to its cluster node for no benefit.
        forwards_stdin = not os.path.samestat(os.fstat(0), os.stat(os.devnull))
    retries = (work.process or {}).get("restart") == "on-failure"
    if forwards_stdin and retries:
        forwards_stdin = not stat.S_ISCHR(os.fstat(0).st_mode)
        if forwards_stdin:
            print_warning(
                "with --restart on-failure, only the first attempt receives standard input; "
                "use --input FILE, or redirect from /dev/null"
            )
    interruption = InterruptHandler(settings.on_interrupt)
    with wake_on_signals(), interruption.installed(), ExitStack() as stack:
        with show_vm_preparation(node, work, settings):
            processes = node.send(msgspec.structs.replace(work, attach=forwards_stdin))
        if not processes:  # The caller reports that its batch has nothing to run.
            return 0
        interruption.watch(processes)
        names = [process.name for process in processes]
        announced = {} if settings.quiet else announce(node, work, names, settings)
        job = work.process or {}
        printed: set[tuple[str, str]] = set()  # Warnings that the bills need not repeat.
        if is_fleet or "command" in job or job.get("on_broke") == "pause":
            notices = warn_while_waiting(node, names, announced, print_warning)
            printed = stack.enter_context(notices).printed
        output_delivered = True
        if is_single:
            if forwards_stdin:
                threading.Thread(target=_forward_stdin, args=(processes[0],), daemon=True).start()
            output_delivered = _forward_output(processes[0], all_attempts=retries)
        results: list[Process] = []
        for process in processes:
            with nullcontext() if is_single else show_batch_progress(node, process.name, settings):
                results.append(process.wait())
    for exited in results:
        print_bill(node, exited, settings, announced.get(exited.name, ()), printed)
    if results[0].directory_id:  # A VM ran in an uploaded copy of our directory.
        from maxwell.client.work_directory import local_directory

        processes[0].download(local_directory(work), delete=True)
    for warning in filter(None, map(cut_warning, results)):
        print_warning(warning)
    if not output_delivered:
        return EXIT_PIPE
    if interruption.interrupted:
        return EXIT_INTERRUPTED
    # In a fleet file, only the batches decide the exit code.
    deciding = [exited for exited in results if exited.batch or not is_fleet]
    return max((report_exit_code(node, exited, settings) for exited in deciding), default=0)


def _has_input() -> bool:
    """Returns whether this process can read stdin without being suspended.

    A background job that reads from its terminal is suspended by SIGTTIN.
    """
    try:
        return not os.isatty(0) or os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False


def _forward_stdin(process: SyncProcess) -> None:
    def chunks() -> Iterator[bytes]:
        with suppress(OSError):  # Treat a read error as EOF.
            while data := fdio.read(0, _READ_BYTES):
                yield data

    try:
        process.write(chunks())
    except NodeError:
        pass  # The process exited before reading all input.
    except MaxwellError as error:
        print_maxwell_error(error)


def _forward_output(process: SyncProcess, *, all_attempts: bool) -> bool:
    """Copies the process's output to local stdout and stderr.

    Returns True when the output ends. On a broken pipe, kills the process and returns False.
    """
    targets = {STDOUT: sys.stdout.fileno(), STDERR: sys.stderr.fileno()}
    for stream, data in process.output(all_attempts=all_attempts):
        if stream not in targets:
            print_note(f"maxwell: {data.decode('utf-8', 'replace').strip()}")
            continue
        try:
            fdio.write_all(targets[stream], data)
        except BrokenPipeError:
            with suppress(MaxwellError):
                process.kill("its output pipe was closed")
            return False
    return True
