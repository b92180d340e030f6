"""Adapts IPython to report results and errors as events."""

# IPython is only partly typed, and its signatures differ between the versions that images have.
# pyright: basic, reportIncompatibleMethodOverride=false, reportAssignmentType=false
# ruff: noqa: ANN401

from __future__ import annotations

import functools
import os
import shutil
import subprocess
import sys
import traceback
import warnings
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any

import IPython
from IPython.core.displayhook import DisplayHook
from IPython.core.displaypub import DisplayPublisher
from IPython.core.formatters import DisplayFormatter
from IPython.core.interactiveshell import InteractiveShell
from traitlets.config import Config

from rich_results import extra_formats, result_event

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Coroutine

_INTERNAL_DIRECTORIES = (os.path.dirname(IPython.__file__), os.path.dirname(__file__))


class _Formatter(DisplayFormatter):
    def format(self, obj: object, include: Any = None, exclude: Any = None) -> tuple[dict, dict]:
        formats, metadata = super().format(obj, include=include, exclude=exclude)
        if formats and not include:
            formats.update(extra_formats(obj))
        return formats, metadata


class _Publisher(DisplayPublisher):
    def publish(self, data: dict[str, object], *_args: object, **_options: object) -> None:
        Shell.emit(result_event(data, is_main=False))

    def clear_output(self, wait: bool = False) -> None:
        """Does nothing, because output has already been sent."""


class _Hook(DisplayHook):
    def write_output_prompt(self) -> None:
        """Writes no `Out[1]:`."""

    def write_format_data(self, format_dict: dict[str, object], md_dict: object = None) -> None:
        Shell.emit(result_event(format_dict, is_main=True))

    def log_output(self, format_dict: object) -> None:
        """Keeps no copy."""


class Shell(InteractiveShell):
    """An IPython shell without a terminal, a history database or completion."""

    emit: Callable[[dict[str, object]], None]
    _shown_error: BaseException | None = None

    @classmethod
    def create(cls, emit: Callable[[dict[str, object]], None]) -> Shell:
        cls.emit = staticmethod(emit)
        warnings.filterwarnings("ignore", "To exit: use")
        return cls.instance(
            config=Config({"HistoryManager": {"enabled": False, "hist_file": ":memory:"}}),
            cache_size=3,
            display_page=True,
            displayhook_class=_Hook,
            display_pub_class=_Publisher,
            loop_runner=_run_coroutine,
            xmode="Minimal",
        )

    def run(self, code: str) -> None:
        result = self.run_cell(code, store_history=True)
        for error in (result.error_before_exec, result.error_in_exec):
            if error is not None and error is not self._shown_error:
                self._show_error(error)
        self._shown_error = None

    def init_display_formatter(self) -> None:
        self.display_formatter = _Formatter(parent=self)
        self.configurables.append(self.display_formatter)  # pyright: ignore[reportArgumentType]

    def init_completer(self) -> None:
        """Saves importing Jedi."""

    def init_virtualenv(self) -> None:
        """Leaves `sys.path` as the interpreter has it."""

    def enable_gui(self, gui: object = None) -> None:
        """Accepts `%matplotlib inline`."""

    def ask_exit(self) -> None:
        raise SystemExit

    def _tee(self, channel: str) -> nullcontext[None]:
        """Stops IPython 9 from keeping all output in memory."""
        return nullcontext()

    def system(self, cmd: str) -> None:
        """Runs `!cmd` with the kernel's own pipes. IPython's terminal would wait for input."""
        command = self.var_expand(cmd, depth=1)
        flush_output()
        status = subprocess.call(command, shell=True, executable=shutil.which("bash"))  # noqa: S602
        self.user_ns["_exit_code"] = status

    def showtraceback(self, exc_tuple: Any = None, *_args: object, **_options: object) -> None:
        if (error := (exc_tuple or sys.exc_info())[1]) is not None:
            self._show_error(error)

    def showsyntaxerror(self, *_args: object, **_options: object) -> None:
        self.showtraceback()

    def _show_error(self, error: BaseException) -> None:
        self._shown_error = error
        frames = error.__traceback__
        while frames and frames.tb_frame.f_code.co_filename.startswith(_INTERNAL_DIRECTORIES):
            frames = frames.tb_next
        try:
            value = str(error)
        except Exception:
            value = "<str() failed>"
        text = "".join(traceback.format_exception(type(error), error, frames))
        self.emit(
            {"type": "error", "name": type(error).__name__, "value": value, "traceback": text}
        )


def flush_output() -> None:
    for file in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
        with suppress(Exception):  # Code may have closed or replaced it.
            file.flush()  # pyright: ignore[reportOptionalMemberAccess]


@functools.cache
def _event_loop() -> asyncio.AbstractEventLoop:
    import asyncio

    return asyncio.new_event_loop()


def _run_coroutine(coroutine: Coroutine[object, object, object]) -> object:
    """Runs a cell that awaits. An interrupt cancels it, or it would resume with the next one."""
    loop = _event_loop()
    task = loop.create_task(coroutine)
    try:
        return loop.run_until_complete(task)
    except KeyboardInterrupt:
        task.cancel()
        return loop.run_until_complete(task)
