"""Runs the `python:` result verifier of a submitted fleet file in a child process.

The daemon never imports submitted code. The child has the privileges of an unconfined command in
the same file, and does not inherit the daemon's descriptors or API keys.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import ConfigError
from maxwell.market.python_resolver import (
    FunctionFailed,
    function_resolver,
    invalid_return_reason,
)
from maxwell.market.resolver_import import import_function
from maxwell.market.result_scoring import reported_bits_q32
from maxwell.util.fixed_point import ONE

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell.config.schema import RewardConfig
    from maxwell.market.python_resolver import CallableResolver

IMPORT_TIMEOUT_S: Final = 60.0
CALL_TIMEOUT_S: Final = 1.0
"""The longest that one line can block the engine."""
_MESSAGE_BYTES_MAX: Final = 16 << 10
"""Fits a 4 KiB line whose invalid bytes were each replaced by a three-byte character."""
_ERROR_LENGTH_MAX: Final = 300
_VARIABLES: Final = ("PATH", "HOME", "LANG", "PYTHONPATH", "PYTHONSAFEPATH", "MAXWELL_NODE_MARK")


class _Reply(msgspec.Struct, frozen=True):
    value: bool | int = False
    """The function's verdict, or its score in units of 2^-32 bit."""
    error: str = ""
    hint: str | None = None


class VerifierProcess:
    """Calls a sponsor's function in a child process. See `start_verifier`.

    Args:
        reference: `python:module:function`.
        base_dir: the fleet file's directory.
        environ: the environment, of which only the variables needed to run Python are passed.
        what: names the reward in error messages.
        on_wait: called with the nanoseconds for which each call blocked.

    Raises:
        ConfigError: MX1012 if the function cannot be imported.
    """

    def __init__(
        self,
        reference: str,
        base_dir: Path,
        environ: Mapping[str, str],
        *,
        what: str,
        on_wait: Callable[[int], None],
    ) -> None:
        self._on_wait = on_wait
        self._is_overdue = False
        """Whether the reply to a line that timed out is still outstanding."""
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._child = subprocess.Popen(  # noqa: S603 - fixed interpreter and module
                [sys.executable, "-m", __name__, str(theirs.fileno()), reference, base_dir, what],
                pass_fds=(theirs.fileno(),),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env={name: environ[name] for name in _VARIABLES if name in environ},
                start_new_session=True,
            )
        try:
            reply = self._receive(IMPORT_TIMEOUT_S)
        except OSError, msgspec.DecodeError:
            reply = _Reply(
                error=f"{what}: failed to import {reference!r}: the verifier exited or timed out",
                hint=f"make sure that the module imports within {IMPORT_TIMEOUT_S:.0f} s",
            )
        if reply.error:
            self.close()
            raise ConfigError(reply.error, code="MX1012", hint=reply.hint)

    def __call__(self, line: str) -> bool | Fraction:
        """Returns the function's verdict or score; raises `FunctionFailed` if there is none."""
        start_ns = time.monotonic_ns()
        try:
            if self._is_overdue:
                self._receive(0)
            self._is_overdue = True
            self._socket.send(b">" + line.encode(errors="replace"))  # An empty message means EOF.
            reply = self._receive(CALL_TIMEOUT_S)
            self._is_overdue = False
        except TimeoutError, BlockingIOError:
            why = f"the function took longer than {CALL_TIMEOUT_S:g} s on this or an earlier line"
            raise FunctionFailed(why, unjudged=True) from None
        except OSError, msgspec.DecodeError:
            raise FunctionFailed("the verifier process has exited", unjudged=True) from None
        finally:
            self._on_wait(time.monotonic_ns() - start_ns)
        if reply.error:
            raise FunctionFailed(reply.error, unjudged=False)
        return reply.value if isinstance(reply.value, bool) else Fraction(reply.value, ONE)

    def _receive(self, timeout_s: float) -> _Reply:
        self._socket.settimeout(timeout_s)
        return msgspec.json.decode(self._socket.recv(_MESSAGE_BYTES_MAX), type=_Reply)

    def close(self) -> None:
        """Kills the child and its process group."""
        self._socket.close()
        with suppress(ProcessLookupError):
            os.killpg(self._child.pid, signal.SIGKILL)
        self._child.wait()


def start_verifier(
    reward: RewardConfig,
    base_dir: Path,
    environ: Mapping[str, str],
    on_wait: Callable[[int], None] = lambda _: None,
) -> tuple[VerifierProcess, CallableResolver]:
    """Returns a `python:` reward's process, which the caller must close, and its resolver."""
    what = f"reward {reward.name!r}"
    child = VerifierProcess(reward.resolver, base_dir, environ, what=what, on_wait=on_wait)
    return child, function_resolver(child, reward.options, what=what)


def _printable(text: str) -> str:
    return text.encode(errors="replace").decode()[:_ERROR_LENGTH_MAX]


def _call(function: Callable[[str], object], line: str) -> _Reply:
    try:
        value = function(line)
    except Exception as error:
        # The sponsor's function may raise anything; treat that as a rejection.
        return _Reply(error=_printable(f"{type(error).__name__}: {error}"))
    verdict = value if isinstance(value, bool) else reported_bits_q32(value)
    return _Reply(error=invalid_return_reason(value)) if verdict is None else _Reply(verdict)


def _serve(descriptor: str, reference: str, base_dir: str, what: str) -> None:
    with socket.socket(fileno=int(descriptor)) as parent:
        try:
            function = import_function(reference, what=what, base_dir=Path(base_dir))
        except ConfigError as error:
            parent.send(msgspec.json.encode(_Reply(False, _printable(error.message), error.hint)))
            return
        parent.send(msgspec.json.encode(_Reply()))
        while message := parent.recv(_MESSAGE_BYTES_MAX):
            parent.send(msgspec.json.encode(_call(function, message[1:].decode())))


if __name__ == "__main__":
    _serve(*sys.argv[1:])
