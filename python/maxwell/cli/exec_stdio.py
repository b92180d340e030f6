"""`maxwell exec`: attaches local stdio and signals to a command inside a job."""

from __future__ import annotations

import signal
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Final

from maxwell.cli.ui.console import print_maxwell_error
from maxwell.client.exec_protocol import INPUT_BYTES_MAX
from maxwell.client.transport_sync import start_writing
from maxwell.errors import ConfigError, MaxwellError
from maxwell.util import fdio
from maxwell.util.raw_terminal import raw_terminal, window_size
from maxwell.util.signal_wakeup import wake_on_signals

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from maxwell.client.exec_sync import SyncExec

EXIT_NO_STATUS: Final = 125
_ENDING_SIGNALS: Final = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGALRM,
    signal.SIGUSR1,
    signal.SIGUSR2,
)


def attach(running: SyncExec, *, interactive: bool, tty: bool) -> int:
    """Relays a command's streams until it exits, and returns its exit status."""
    try:
        with ExitStack() as stack:
            stack.enter_context(_SignalForwarder(running).installed(tty=tty))
            if interactive:
                if tty:
                    stack.enter_context(raw_terminal())
                start_writing(lambda: running.feed(_read_stdin()))
            for descriptor, data in running:
                _write(descriptor, data)
    except MaxwellError as error:
        print_maxwell_error(error)
        return EXIT_NO_STATUS
    assert running.exit_code is not None
    return running.exit_code


class _SignalForwarder:
    """Forwards the first SIGINT and size changes. Other signals restore the terminal and exit."""

    def __init__(self, running: SyncExec) -> None:
        self._running = running
        self._was_interrupted = False
        self._sending = threading.Lock()

    @contextmanager
    def installed(self, *, tty: bool) -> Generator[None]:
        with wake_on_signals(), ExitStack() as stack:
            for number in (*_ENDING_SIGNALS, signal.SIGWINCH) if tty else _ENDING_SIGNALS:
                if signal.getsignal(number) != signal.SIG_IGN:  # As under `nohup`.
                    stack.callback(signal.signal, number, signal.signal(number, self._on_signal))
            yield

    def _on_signal(self, number: int, _frame: object) -> None:
        if number == signal.SIGINT and not self._was_interrupted:
            self._was_interrupted = True
        elif number != signal.SIGWINCH:
            sys.exit(128 + number)
        threading.Thread(target=self._send, args=(number,), daemon=True).start()

    def _send(self, number: int) -> None:
        with self._sending, suppress(MaxwellError):  # The event stream reports a lost node.
            if number != signal.SIGWINCH:
                self._running.signal(number)
            elif size := window_size():
                self._running.resize(*size)


def _read_stdin() -> Iterator[bytes]:
    """Yields all the available input at once, because each block costs a round trip."""
    block = bytearray()
    try:
        while data := fdio.read(0, INPUT_BYTES_MAX - len(block)):
            block += data
            if len(block) == INPUT_BYTES_MAX or not fdio.wait_readable(0, timeout_s=0.001):
                yield bytes(block)
                block.clear()
    except OSError as error:
        raise ConfigError(
            f"cannot read standard input: {error.strerror}",
            code="MX1002",
            hint="check the redirection, or omit -i",
        ) from None
    yield bytes(block)


def _write(descriptor: int, data: bytes) -> None:
    try:
        fdio.write_all(descriptor, data)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise MaxwellError(
            f"cannot write the command's output: {error.strerror}",
            code="MX1903",
            hint="free some disk space, or redirect the output elsewhere",
        ) from None
