"""Console output: data on stdout, uniformly formatted diagnostics on stderr."""

from __future__ import annotations

import os
import re
import sys
import threading
from io import TextIOWrapper
from typing import TYPE_CHECKING, Final, TextIO

from maxwell.cli.ui.advised_commands import with_node
from maxwell.util.printable_text import escaped

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from rich.console import Console, RenderableType
    from rich.table import Table

    from maxwell.cli.ui.terminal_redraw import Screen
    from maxwell.errors import MaxwellError

WIDTH_WITHOUT_TERMINAL: Final = 120
"""Output width in columns for files and pipes."""
LIVE_SCREENS: Final[list[Screen]] = []
"""The frames that a warning erases before it is printed. They return with their next redraw."""
SCREEN_LOCK: Final = threading.RLock()
_WORD: Final = re.compile(r"\s*(?:`[^`]*`|\S)+")
"""Matches a word and leading spaces. Backticked commands stay whole for copying."""


def configure_encoding(arguments: Sequence[str]) -> None:
    """Makes stdout and stderr replace unencodable characters instead of raising.

    With `--json` in `arguments`, stdout uses UTF-8 regardless of the locale.
    """
    own_arguments = arguments[: arguments.index("--")] if "--" in arguments else arguments
    for stream in (sys.stdout, sys.stderr):
        if not isinstance(stream, TextIOWrapper):
            continue
        if stream is sys.stdout and "--json" in own_arguments:
            stream.reconfigure(encoding="utf-8", errors="replace")
        elif stream.errors == "strict":
            stream.reconfigure(errors="replace")


def stdout_console() -> Console:
    """Returns the console for data; without a terminal it writes plain text."""
    return _console(stderr=False)


def stderr_console() -> Console:
    return _console(stderr=True)


def _console(*, stderr: bool) -> Console:
    """Creates a rich console, which honours NO_COLOR, TERM and COLUMNS."""
    from rich.console import Console

    stream = sys.stderr if stderr else sys.stdout
    width = None if stream.isatty() or "COLUMNS" in os.environ else WIDTH_WITHOUT_TERMINAL
    return Console(stderr=stderr, width=width, highlight=False, markup=False, emoji=False)


def print_data(renderable: RenderableType) -> None:
    """Renders to stdout, stripping trailing whitespace when it is not a terminal."""
    console = stdout_console()
    if console.is_terminal:
        console.print(renderable)
        return
    with console.capture() as capture:
        console.print(renderable)
    lines = (line.rstrip() for line in capture.get().splitlines())
    sys.stdout.write("".join(f"{line}\n" for line in lines))


def print_lines(lines: Iterable[str]) -> None:
    """Writes each line to stdout as it is, without loading Rich."""
    sys.stdout.writelines(f"{line}\n" for line in lines)


def labelled_grid() -> Table:
    """Returns a table without a header that has only its first column, of bold labels."""
    from rich.table import Table

    table = Table.grid(padding=(0, 2, 0, 0))
    table.add_column(style="bold", no_wrap=True)
    return table


def printable(text: str) -> str:
    r"""Escapes terminal control characters in untrusted text.

    >>> printable("a\x1b[2Jb")
    'a\\x1b[2Jb'
    """
    return escaped(text, keep="\n\t")


def write_csv(data: bytes) -> None:
    """Writes whole rows to stdout. They are exact, unless a terminal would act on them."""
    if sys.stdout.isatty():
        text = data.decode("utf-8-sig", "replace").replace("\r\n", "\n")
        data = printable(text).encode()
    sys.stdout.buffer.write(data)


def terminal_width(stream: TextIO) -> int | None:
    """Returns COLUMNS if set, else the terminal width, or None for a file or pipe."""
    if os.environ.get("COLUMNS", "").isdecimal():
        return int(os.environ["COLUMNS"])
    try:
        return os.get_terminal_size(stream.fileno()).columns or None
    except OSError, ValueError:
        return None


def wrap_text(text: str, width: int | None) -> str:
    """Wraps a message at word boundaries.

    >>> print(wrap_text("maxwell: `maxwell why loop` explains the exit", 30))
    maxwell: `maxwell why loop`
      explains the exit
    """
    if width is None or len(text) <= width:
        return text
    lines: list[str] = []
    for paragraph in text.split("\n"):
        indent = " " * (len(paragraph) - len(paragraph.lstrip()) + 2)
        line = ""
        for word in _WORD.findall(paragraph):
            if line.strip() and len(line) + len(word) > width:
                lines.append(line)
                line = indent + word.lstrip()
            else:
                line += word
        lines.append(line)
    return "\n".join(lines)


def print_error(message: str, hint: str | None = None, *, code: str | None = None) -> None:
    """Prints `error: message`, then an empty line and `hint: …`, to standard error."""
    _labelled("error", "bold red", message, code=code)
    if hint:
        sys.stderr.write("\n")
        print_hint(hint)


def print_maxwell_error(error: MaxwellError) -> None:
    """Prints an error and its related errors, each with its code and hint."""
    print_error(error.message, error.hint, code=error.code)
    for other in error.more:
        sys.stderr.write("\n")
        print_error(other.message, other.hint, code=other.code)


def print_warning(message: str) -> None:
    with SCREEN_LOCK:
        for screen in LIVE_SCREENS:
            screen.clear()
        _labelled("warning", "bold yellow", message)


def print_hint(message: str) -> None:
    _labelled("hint", "bold cyan", message)


def print_json(data: object) -> None:
    import msgspec

    from maxwell.util.inert_json import inert_json

    sys.stdout.write(msgspec.json.format(inert_json(data), indent=2).decode() + "\n")


def print_note(message: str) -> None:
    """Prints an uncoloured line to stderr without creating a rich console."""
    text = printable(with_node(message))
    if sys.stderr.isatty():
        text = wrap_text(text, terminal_width(sys.stderr))
    sys.stderr.write(f"{text}\n")
    sys.stderr.flush()


def _labelled(label: str, style: str, message: str, *, code: str | None = None) -> None:
    """Prints `label: message` to stderr. The label's colour is only decorative."""
    from rich.text import Text

    suffix = "" if code is None else f" [{code}]"
    line = f"{label}: {printable(with_node(message))}{suffix}"
    console = stderr_console()
    text = Text(wrap_text(line, terminal_width(sys.stderr)) if console.is_terminal else line)
    text.stylize(style, 0, len(label))
    if code is not None:
        text.stylize("dim", len(text) - len(suffix))
    console.print(text, soft_wrap=True)
