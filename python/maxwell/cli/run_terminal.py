"""`maxwell run -it`: checks the flags, and keeps messages legible beside a guest's terminal."""

from __future__ import annotations

import os
import sys
from contextlib import contextmanager, suppress
from io import TextIOWrapper
from typing import TYPE_CHECKING, Literal

from maxwell.cli.options.help_layout import HintedUsage
from maxwell.config.job_rules import is_enabled, requests_vm

if TYPE_CHECKING:
    from collections.abc import Generator, Mapping


def check_terminal_flags(
    options: Mapping[str, object], workload: Literal["command", "script", "other"]
) -> None:
    """Raises a usage error unless `--interactive` and `--tty` can take effect."""
    is_interactive, has_tty = options["interactive"], options["tty"]
    if (is_interactive or has_tty) and workload == "other":
        raise HintedUsage(
            f"{'--tty' if has_tty else '--interactive'} applies only to commands, not to Wasm "
            "modules or fleet files",
            "put a module's own options after `--`, or use `maxwell run --vm -it -- COMMAND`",
        )
    if not has_tty:
        if is_interactive and workload == "script":  # `script.py -i FILE` must not lose its flag.
            raise HintedUsage(
                "--interactive requires --tty for a script, which always gets standard input",
                "put the script's own options after `--`",
            )
        return
    if not requests_vm(options) and (workload == "script" or is_enabled(options, "confine")):
        raise HintedUsage(
            "--tty is not supported for a confined command, which has no controlling terminal",
            "add --vm, or submit the job to a node and use `maxwell exec -it JOB -- COMMAND`",
        )
    if is_interactive and not os.isatty(0):
        raise HintedUsage(
            "the input device is not a TTY", "remove -t to read standard input from a pipe or file"
        )
    if not requests_vm(options) and not os.isatty(1):
        raise HintedUsage(
            "--tty requires --vm when standard output is not a terminal",
            "add --vm, or remove -t: a command on the host uses Maxwell's own streams",
        )


@contextmanager
def explicit_line_endings() -> Generator[None]:
    """Ends the lines on standard error with CR LF, which a raw terminal does not add."""
    stream = sys.stderr
    if not (isinstance(stream, TextIOWrapper) and stream.isatty()):
        yield
        return
    stream.reconfigure(newline="\r\n")
    try:
        yield
    finally:
        with suppress(OSError):  # The terminal has hung up.
            stream.reconfigure(newline="\n")


def reset_screen() -> None:
    """Undoes the screen modes of a guest that was ended, and leaves its last line."""
    from maxwell.runtimes.command.terminal import LEAVE_SCREEN

    if os.isatty(2):
        with suppress(OSError):
            os.write(2, f"{LEAVE_SCREEN}\n".encode())
