"""The `maxwell` CLI, with one module per subcommand and `main` as the entry point.

Data goes to stdout and diagnostics to stderr. Imports are deferred until the subcommand is known;
`maxwell --version` does not import click.
"""

from __future__ import annotations

import atexit
import gc
import sys
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Final

from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = ["main"]

EXIT_INTERNAL: Final = 125
EXIT_INTERRUPTED: Final = 130
EXIT_PIPE: Final = 141
"""128 + SIGPIPE: the reader closed stdout."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the CLI and returns an exit code from docs/reference/errors.md.

    `arguments` defaults to `sys.argv[1:]`.
    """
    argv = list(sys.argv[1:] if arguments is None else arguments)
    if arguments is None:
        from maxwell.cli.ui.stdio_errors import open_streams

        open_streams()
        # Skip the interpreter's final garbage collections, which only delay the exit.
        atexit.register(gc.freeze)
    if argv in (["--version"], ["-V"]):
        # On a write error, fall through to the normal error reporting.
        with suppress(Exception):
            sys.stdout.write(f"maxwell {__version__}\n")
            sys.stdout.flush()
            return 0
    from maxwell.util.address_space import limit_hint

    # Prepared in advance: a tight limit can leave no room to import the usual error reporting.
    hint = limit_hint()
    try:
        return _run(argv, is_program=arguments is None)
    except Exception as error:
        if hint is None:
            raise
        cause = f"{type(error).__name__}: {error}".removesuffix(": ")
        sys.stderr.write(f"error: system resources exhausted: {cause} [MX1901]\n\nhint: {hint}\n")
        return EXIT_INTERNAL


def _run(argv: list[str], *, is_program: bool) -> int:
    try:
        from maxwell.util.startup_imports import startup_imports

        with startup_imports() if is_program else nullcontext():
            from maxwell.cli.app import run_command_line
            from maxwell.util.reset_signals import reset_inherited_signals
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    reset_inherited_signals()
    return run_command_line(argv, is_program=is_program)
