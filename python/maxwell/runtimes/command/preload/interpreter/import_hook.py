"""Intercepts every import of a module that is not in `sys.modules`.

A finder would see an import begin, but not end. This module therefore replaces the function through
which the interpreter and `importlib.import_module` load modules.
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager
    from types import FrameType

_Function = TypeVar("_Function", bound="Callable[..., object]")
_BOOTSTRAP: Final[dict[str, Any]] = vars(importlib.import_module("_frozen_importlib"))
_find_and_load: Final = _BOOTSTRAP["_find_and_load"]
MACHINERY_FILE: Final[str] = _find_and_load.__code__.co_filename


def as_machinery(function: _Function) -> _Function:
    """Makes tracebacks and warnings skip a function's frames, as they skip those of `importlib`."""
    function.__code__ = function.__code__.replace(co_filename=MACHINERY_FILE)
    return function


def intercept_imports(around: Callable[[str], AbstractContextManager[object]]) -> None:
    """Runs each import within `around(name)`, instead of within any earlier such function."""

    @as_machinery
    def find_and_load(name: str, *arguments: object, **keywords: object) -> object:
        with around(name):
            return _find_and_load(name, *arguments, **keywords)

    _BOOTSTRAP["_find_and_load"] = find_and_load


def calling_frames() -> Iterator[FrameType]:
    """Yields the frames of the current thread, from the caller outwards."""
    frame: FrameType | None = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
    while frame is not None:
        yield frame
        frame = frame.f_back
