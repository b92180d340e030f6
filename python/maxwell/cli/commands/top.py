"""`maxwell top`: an interactive process table, refreshed every second."""

from __future__ import annotations

import os
import re
import signal
import sys
import termios
import tty
from contextlib import contextmanager, suppress
from threading import Thread
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.daemon_connection import connect, json_option, node_option, rebid
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import (
    print_json,
    print_lines,
    printable,
    stdout_console,
    terminal_width,
)
from maxwell.cli.ui.terminal_redraw import Screen
from maxwell.errors import MaxwellError, NodeError
from maxwell.records.api.models import Sample
from maxwell.util.fdio import wait_readable
from maxwell.util.signal_wakeup import wake_on_signals

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from maxwell.client.sync import SyncNode
    from maxwell.records.api.models import Process

KEYS: Final = "arrows select  k kill  f fund  b bid  w why  / filter  ? help  q quit"
_BACK: Final = "press any key to return"
_ENTER: Final = "\x1b[?1049h\x1b[H"
_LEAVE: Final = "\x1b[?1049l"
_KEY: Final = re.compile(r"\x1b\[[0-9;]*[A-Za-z~]|\x1bO[A-Za-z]|.", re.DOTALL)
_KEY_NAMES: Final = {
    "\x1b[A": "up", "\x1bOA": "up", "\x1b[B": "down", "\x1bOB": "down",
    "\x1b[5~": "page up", "\x1b[6~": "page down", "\x1b[H": "home", "\x1b[F": "end",
    "\x1b[11~": "?", "\x1bOP": "?", "\x1b[14~": "/", "\x1bOS": "/",
    "\x1b[20~": "k", "\x1b[21~": "q",
    "\x1b": "escape", "\r": "enter", "\n": "enter", "\x7f": "back", "\x08": "back",
}  # fmt: skip
"""Maps escape sequences to key names. F1, F4, F9 and F10 match htop."""
_MOVES: Final = {"up": -1, "down": 1, "page up": -20, "page down": 20, "home": -(1 << 30),
                 "end": 1 << 30}  # fmt: skip


def _key_lines() -> list[str]:
    from maxwell.cli.ui.top_view import ORDERS

    keys = [
        ("arrows", "select a process (also Page Up, Page Down, Home and End)"),
        ("k, F9", "kill the selected process"),
        ("f", "add energy to the selected process's budget"),
        ("b", "change the selected process's bid"),
        ("w, enter", "explain the selected process's status"),
        ("/, F4", "filter by name, account or command"),
        *((order.key, f"sort by {order.name}") for order in ORDERS),
        ("I", "reverse the sort order"),
        ("q, F10", "quit"),
    ]
    return [f"{key:<10}{description}" for key, description in keys]


@click.command()
@json_option
@node_option
@common_options
def command(*, json: bool, node: str | None) -> int:
    """Monitor and control a node's jobs interactively.

    Select a process with the arrow keys, then press k to kill it, f to fund it, b to change its bid
    or w to explain its status. Press P, E, M, T, U, B or N to sort by power, energy, memory, time,
    balance, time until the balance is empty, or name. Press / to filter, ? for help and q to quit.

    Each batch with a judge has a row with its solved tasks per joule, its share of a scarce
    resource, and why it waits.

    With --json, or without a terminal, prints one snapshot and exits.
    """
    with connect(node) as client:
        if json or not (sys.stdout.isatty() and sys.stdin.isatty()):
            sample = next(
                event for event in client.events(samples=True) if isinstance(event, Sample)
            )
            if json:
                print_json(sample)
            else:
                _print_snapshot(sample)
            return 0
        Top(client).run()
    return 0


def _print_snapshot(sample: Sample) -> None:
    from maxwell.batch.views.shares import share_table
    from maxwell.batch.views.summary import process_lines

    width = terminal_width(sys.stdout)
    lines = process_lines(sample.processes, width)
    if shares := share_table(sample.processes, width):
        lines += ["", *shares]
    print_lines(lines)


class Top:
    """Terminal event loop for `maxwell top`.

    The `_listen` thread stores the node's samples, or a `_failure`, and wakes `run` through a pipe.
    `run` redraws after each wake-up or keypress. A key closes an open `_page`, or else edits an
    open `_prompt`, or else is a command. A prompt is a question and the action for its answer.
    """

    def __init__(self, node: SyncNode) -> None:
        from maxwell.cli.ui.top_view import TopView

        self._node = node
        self._view = TopView()
        self._console = stdout_console()
        self._screen = Screen(self._console)
        self._wakeup_read_fd, self._wakeup_write_fd = os.pipe()
        self._samples: list[Sample] = []
        self._failure: MaxwellError | None = None
        self._prompt: tuple[str, Callable[[str], object]] | None = None
        self._is_yes_or_no = False
        """Whether the prompt takes a single keypress."""
        self._typed = ""
        self._status = ""
        """Status message that replaces the footer until the next keypress."""
        self._page = ""
        """Text that replaces the table until the next keypress."""

    def run(self) -> None:
        """Runs until the user quits; raises `MaxwellError` if the node disconnects."""
        Thread(target=self._listen, daemon=True).start()
        with wake_on_signals(), self._terminal():
            while True:
                self._draw()
                ready = wait_readable(0, self._wakeup_read_fd)
                if self._wakeup_read_fd in ready:
                    os.read(self._wakeup_read_fd, 1 << 10)
                    while self._samples:
                        self._view.update(self._samples.pop(0))
                if self._failure is not None:
                    break
                if 0 in ready:
                    data = os.read(0, 1 << 10)
                    if not data or not self._handle_input(data.decode("utf-8", "replace")):
                        break
        if self._failure is not None:
            raise self._failure

    def _listen(self) -> None:
        try:
            for event in self._node.events(samples=True):
                if isinstance(event, Sample):
                    self._samples.append(event)
                    self._wake()
            self._failure = NodeError("the node has shut down", hint="start it with `maxwell up`")
        except MaxwellError as error:
            self._failure = error
        self._wake()

    def _wake(self, *_: object) -> None:
        with suppress(BlockingIOError):  # A wakeup is already pending.
            os.write(self._wakeup_write_fd, b"x")

    def _draw(self) -> None:
        width, height = self._console.size
        if self._page:
            self._screen.draw(self._page)
            return
        footer = self._status or KEYS
        if self._prompt is not None:
            footer = f"{self._prompt[0]}{self._typed}▏"
        self._screen.draw(self._view.draw(width=width, height=height, footer=printable(footer)))

    def _handle_input(self, text: str) -> bool:
        """Handles keyboard input; returns False to quit."""
        for sequence in _KEY.findall(text):
            key = _KEY_NAMES.get(sequence) or str(sequence)
            self._status = ""
            if self._page:
                self._page = ""
            elif self._prompt is not None:
                self._edit_prompt(self._prompt[1], key)
            elif key == "q":
                return False
            else:
                self._handle_key(key)
        return True

    def _edit_prompt(self, on_submit: Callable[[str], object], key: str) -> None:
        if self._is_yes_or_no:
            self._prompt = None
            if key in ("y", "Y"):
                self._run_action(lambda: on_submit(key))
        elif key == "back":
            self._typed = self._typed[:-1]
        elif key in ("enter", "escape"):
            text, self._typed, self._prompt = self._typed, "", None
            if key == "enter" and text:
                self._run_action(lambda: on_submit(text))
        elif len(key) == 1 and key.isprintable():
            self._typed += key

    def _handle_key(self, key: str) -> None:
        view = self._view
        name = view.selected
        if key in _MOVES:
            view.move(_MOVES[key])
        elif key == "I":
            view.inverted = not view.inverted
            view.arrange()
        elif key == "/":
            self._open_prompt("filter: ", self._filter)
        elif key == "escape":
            self._filter("")
        elif key in ("?", "h"):
            self._page = "\n".join([*_key_lines(), "", _BACK])
        elif view.sort_by(key) or name is None:  # The remaining keys need a selected process.
            return
        elif key == "k":
            self._open_prompt(
                f"kill {name}? y/n ", lambda _: self._node.process(name).kill(), one_key=True
            )
        elif key == "f":
            self._open_prompt(
                f"energy to add to {name} (e.g. 2J): ",
                lambda text: self._show_bid(self._node.process(name).fund(text)),
            )
        elif key == "b":
            self._open_prompt(
                f"bid for {name} in credits/µJ (e.g. 1.5): ",
                lambda text: self._show_bid(rebid(self._node.process(name), float(text))),
            )
        elif key in ("w", "enter"):
            self._run_action(lambda: self._explain(name))

    def _open_prompt(
        self, question: str, on_submit: Callable[[str], object], *, one_key: bool = False
    ) -> None:
        self._prompt = question, on_submit
        self._is_yes_or_no = one_key

    def _show_bid(self, process: Process) -> None:
        from maxwell.views.process_list_format import bid_text

        self._status = bid_text(process)

    def _run_action(self, action: Callable[[], object]) -> None:
        try:
            action()
        except MaxwellError as error:
            self._status = f"error: {error.message}" + (f" ({error.hint})" if error.hint else "")
        except ValueError:
            self._status = "error: expected a number"

    def _filter(self, text: str) -> None:
        self._view.filter = text
        self._view.arrange()

    def _explain(self, name: str) -> None:
        self._page = printable(self._node.process(name).why()).rstrip() + f"\n\n{_BACK}"

    @contextmanager
    def _terminal(self) -> Generator[None]:
        """Temporarily switches the terminal to cbreak mode and the alternate screen."""
        from maxwell.engine.runner.job_control import handle_suspend

        before = termios.tcgetattr(0)
        os.set_blocking(self._wakeup_write_fd, False)

        def enter() -> None:
            tty.setcbreak(0)
            self._write(_ENTER)

        def leave() -> None:
            self._screen.clear()
            self._write(_LEAVE)
            termios.tcsetattr(0, termios.TCSADRAIN, before)

        resized = signal.signal(signal.SIGWINCH, self._wake)
        enter()
        try:
            with handle_suspend(leave, enter):
                yield
        finally:
            leave()
            signal.signal(signal.SIGWINCH, resized)

    def _write(self, text: str) -> None:
        sys.stdout.write(text)
        sys.stdout.flush()
