"""The command line: one file a verb, rendering only. `main` is the entry point `maxwell`.

Data goes to standard output, everything else to standard error. Nothing heavy is imported before
the verb is known: `maxwell --version` answers without importing click.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = ["main"]

EXIT_INTERRUPTED: Final = 130


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command line.

    Args:
        arguments: Without the program's name; those of this process when None.

    Returns:
        The exit code of docs/reference/command-line.md.
    """
    given = list(sys.argv[1:] if arguments is None else arguments)
    if arguments is None:
        from maxwell.cli.standard import open_streams

        open_streams()
    if given in (["--version"], ["-V"]):
        # Whatever is wrong with the stream is told below, as of all verbs.
        with suppress(Exception):
            sys.stdout.write(f"maxwell {__version__}\n")
            sys.stdout.flush()
            return 0
    try:
        from maxwell.cli.app import run_command_line
        from maxwell.signals import reset_inherited_signals
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    reset_inherited_signals()
    return run_command_line(given)
