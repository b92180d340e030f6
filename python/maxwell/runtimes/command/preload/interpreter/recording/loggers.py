"""Repeats how an import sets up its loggers, because a task may have configured logging first."""

from __future__ import annotations

import sys
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from ..libraries import package_of

if TYPE_CHECKING:
    from .record import Recording


class _Settings(NamedTuple):
    level: int = 0
    propagate: bool = True
    handlers: tuple[Any, ...] = ()


class LoggerWatcher:
    """Adds an effect for each logger that an import creates or changes."""

    def __init__(self, recording: Recording) -> None:
        self._recording = recording
        self._before = _all_settings()
        recording.finish.callback(self._finish)
        recording.after_module.append(self._after_module)
        if "logging" in sys.modules:
            self._after_module("logging")

    def _after_module(self, name: str) -> None:
        if name == "logging":  # This function does nothing in a task that has called it first.
            defer = partial(self._recording.add, "effect")
            self._recording.watch(sys.modules[name], "basicConfig", defer)

    def _finish(self) -> None:
        recording = self._recording
        new_packages = set(map(package_of, sys.modules.keys() - recording.older_modules))
        for logger, settings in _all_settings().items():
            if settings == (before := self._before.get(logger)):
                continue
            package = package_of(logger.name)
            owner = package if package in new_packages else recording.package
            recording.add_effect(owner, partial(_apply, logger, before, settings))


class LogHandlers:
    """Keeps the shared process's handlers off their loggers, except while it imports."""

    def __init__(self) -> None:
        self._at_start = _all_settings()
        self._detached: dict[Any, _Settings] = {}

    def attach(self) -> None:
        for logger, settings in self._detached.items():
            logger.handlers[:] = settings.handlers

    def detach(self) -> None:
        self._detached = _all_settings()
        for logger in self._detached:
            logger.handlers[:] = self._at_start.get(logger, _Settings()).handlers


def _all_settings() -> dict[Any, _Settings]:
    if (logging := sys.modules.get("logging")) is None:
        return {}
    return {
        logger: _Settings(logger.level, logger.propagate, tuple(logger.handlers))
        for logger in list(logging.root.manager.loggerDict.values())
        if isinstance(logger, logging.Logger)
    }


def _apply(logger: Any, before: _Settings | None, after: _Settings) -> None:  # noqa: ANN401
    if before is None:
        logger.disabled = False  # `dictConfig` disables the loggers that already exist.
        before = _Settings()
    if after.level not in (before.level, logger.level):
        logger.setLevel(after.level)
    if after.propagate != before.propagate:
        logger.propagate = after.propagate
    for handler in before.handlers:
        if handler not in after.handlers:
            logger.removeHandler(handler)
    for handler in after.handlers:
        if handler not in before.handlers:
            _follow_stream(handler)
            logger.addHandler(handler)


def _follow_stream(handler: Any) -> None:  # noqa: ANN401
    """Gives a handler the task's replacement for a standard stream, if there is one."""
    for original, current in ((sys.__stdout__, sys.stdout), (sys.__stderr__, sys.stderr)):
        if handler.__dict__.get("stream") is original:
            handler.stream = current
            return
