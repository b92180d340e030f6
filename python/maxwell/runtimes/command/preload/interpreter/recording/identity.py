"""Watches what makes each task unique: its random numbers, arguments and process ID."""

from __future__ import annotations

import os
import random
import sys
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from ..known_libraries import HARMLESS, NATIVE_GENERATORS, is_among
from ..libraries import attributes_of
from .record import Recording, is_harmless

if TYPE_CHECKING:
    from collections.abc import Callable

_DRAWS: Final = "draws or seeds random numbers"
_LIST_READS: Final = (
    *("__add__", "__contains__", "__eq__", "__getitem__", "__iter__", "__len__", "__repr__"),
    *("__reversed__", "append", "copy", "count", "index", "insert", "pop", "remove"),
)
_unseeded: Final[list[random.Random]] = [vars(random)["_inst"]]
"""The generators that each task seeds again."""


class Arguments(list[str]):
    """The shared process's `sys.argv`. A library may keep this list, so a task fills it in."""


class IdentityWatcher:
    """Refuses an import that would give all tasks what each should have for itself."""

    def __init__(self, recording: Recording) -> None:
        self._recording = recording
        self._pid = os.getpid()
        self._pid_readers: set[str] = set()
        self._states: dict[Callable[[], object], object] = {}  # A changed state reveals a draw.
        for generator in _unseeded:
            self._expect_unused(generator.getstate)
        for name in sys.modules.keys() & {"numpy.random", *NATIVE_GENERATORS}:
            self._after_module(name)
        recording.watch(os, "urandom", self._on_draw)
        recording.watch(random, "_urandom", self._on_draw)
        recording.watch(os, "getpid", self._on_getpid)
        self._watch_new_generators()
        for method in _LIST_READS:
            self._watch_arguments(method)
        main = vars(sys.modules["__main__"])
        main["__getattr__"] = self._on_main_attribute
        recording.finish.callback(main.pop, "__getattr__")
        recording.after_module.append(self._after_module)
        recording.at_boundary.append(self._check_generators)

    def _on_draw(self, draw: Callable[..., object], *args: object) -> object:
        self._recording.refuse_unless_harmless("random", _DRAWS)
        return draw(*args)

    def _watch_new_generators(self) -> None:
        initialize = random.Random.__init__

        def watched(generator: random.Random, x: Any = None) -> None:  # noqa: ANN401
            initialize(generator, x)
            if x is not None or isinstance(generator, random.SystemRandom):
                return
            self._recording.add("effect", generator.seed)
            if not is_harmless("random"):
                _unseeded.append(generator)
                self._expect_unused(generator.getstate)

        self._recording.finish.callback(setattr, random.Random, "__init__", initialize)
        setattr(random.Random, "__init__", watched)  # noqa: B010

    def _expect_unused(self, read_state: Callable[[], object]) -> None:
        self._states[read_state] = read_state()

    def _check_generators(self) -> None:
        for read_state, state in self._states.items():
            if read_state() == state:
                continue
            if not is_among(self._recording.module, HARMLESS["random"]):
                self._recording.refuse(_DRAWS)
            self._expect_unused(read_state)

    def _watch_arguments(self, method: str) -> None:
        def watched(*args: object) -> object:
            self._recording.refuse_unless_harmless("arguments", "reads the command line")
            return getattr(list, method)(*args)

        setattr(Arguments, method, watched)
        self._recording.finish.callback(delattr, Arguments, method)

    def _on_main_attribute(self, name: str) -> None:
        if name == "__file__":
            self._recording.refuse_unless_harmless("arguments", "reads the script's path")
        raise AttributeError(name)

    def _on_getpid(self, getpid: Callable[[], int]) -> int:
        self._pid_readers.update(self._recording.stack[-1:])
        return getpid()

    def _after_module(self, name: str) -> None:
        module = sys.modules[name]
        if name in self._pid_readers and any(map(self._has_pid, attributes_of(module).values())):
            self._recording.refuse("keeps its process ID")
        if name == "numpy.random":
            self._expect_unused(partial(_numpy_state, module))
        for function in attributes_of(module).keys() & NATIVE_GENERATORS.get(name, ()):
            self._recording.watch(module, function, self._on_native_draw)

    def _on_native_draw(self, draw: Callable[..., object], *args: object) -> object:
        """Draws in another thread, so that the generator of the main thread stays unseeded."""
        self._recording.refuse_unless_harmless("random", _DRAWS)
        results: list[object] = []
        thread = import_module("threading").Thread(target=lambda: results.append(draw(*args)))
        thread.start()
        thread.join()
        return results[0]

    def _has_pid(self, value: object) -> bool:
        if type(value) is int:
            return value == self._pid
        is_text = type(value) is str or hasattr(type(value), "__fspath__")
        return is_text and str(self._pid) in str(value)


def _numpy_state(module: Any) -> object:  # noqa: ANN401
    _, key, *position = module.get_state()
    return key.tobytes(), position
