"""The state of the import that is being recorded, which all watchers share.

A watcher patches functions with `Recording.watch`. When the library calls one, the watcher either
adds an event, which each fork repeats when its task imports that library, or refuses the import.
`Recording.finish` removes the patches again.
"""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NoReturn

from ..import_hook import MACHINERY_FILE, calling_frames
from ..known_libraries import HARMLESS, Action, is_among
from ..libraries import package_of
from ..shared_imports import Event

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType

    from ..messages import Import, Settings

_OWN_DIRECTORY = os.path.dirname(os.path.dirname(__file__))


class Recording:
    """One import, from its start until `finish` is closed.

    Args:
        request: what the task has reported.
        give_up: receives the reason for a refusal, and the modules that it applies to.

    Attributes:
        older_modules: the modules that were loaded before this import.
        events: what a fork must check or repeat, in order.
        stack: the modules that are being imported, outermost first.
        at_boundary: functions to call before `stack` changes.
        after_module: functions to call with the name of each module that has been loaded.
        finish: the watchers' final checks, and the removal of their patches.
    """

    def __init__(
        self, request: Import, settings: Settings, give_up: Callable[[str, list[str]], NoReturn]
    ) -> None:
        self.request = request
        self.settings = settings
        self._give_up = give_up
        self.older_modules = frozenset(sys.modules)
        self.events: list[Event] = []
        self.stack: list[str] = []
        self.at_boundary: list[Callable[[], None]] = []
        self.after_module: list[Callable[[str], None]] = []
        self.finish = ExitStack()

    @property
    def module(self) -> str:
        """The module whose code is running."""
        return self.stack[-1] if self.stack else self.request.name

    @property
    def package(self) -> str:
        return package_of(self.module)

    def add(
        self,
        kind: Literal["check", "variables", "effect"],
        function: Callable[..., object],
        /,
        *args: object,
        **kwargs: object,
    ) -> None:
        """Adds an event of the running package, for which a fork calls `function`."""
        self.events.append(Event(kind, self.package, partial(function, *args, **kwargs)))

    def add_effect(self, package: str, effect: Callable[[], object]) -> None:
        """Adds an effect that belongs to another package than the running one."""
        self.events.append(Event("effect", package, effect))

    def refuse(self, deed: str) -> NoReturn:
        """Ends the import without running any more of it. `deed` follows "the import of M"."""
        self._give_up(f"the import of {self.module} {deed}", self.stack or [self.module])

    def refuse_quietly(self) -> NoReturn:
        """Ends an import that needs a module whose refusal has already been explained."""
        self._give_up("", self.stack)

    def allows(self, action: Action) -> bool:
        """Returns whether `HARMLESS` lists a caller, or the module that is being imported.

        The latter covers a native module or a repair, which has no frame.
        """
        return is_harmless(action) or is_among(self.module, HARMLESS[action])

    def refuse_unless_harmless(self, action: Action, deed: str) -> None:
        if not self.allows(action):
            self.refuse(deed)

    def watch(self, owner: object, name: str, handler: Callable[..., object]) -> None:
        """Sends the calls of a module's function to `handler(function, *args, **kwargs)`."""
        current = getattr(owner, name)
        watched = _WATCHED.get(current) or _WATCHED.setdefault(current, _Watched(current))
        watched.handler = handler
        setattr(owner, name, watched)
        self.finish.callback(watched.restore, owner, name)


class _Watched:
    """Replaces a watched function.

    A library may keep a reference to it, as in `from os import getpid`. It therefore outlives each
    recording, and behaves like the function itself whenever it has no handler.
    """

    def __init__(self, function: Callable[..., object]) -> None:
        self.__wrapped__ = function
        self.handler: Callable[..., object] | None = None

    def __call__(self, /, *args: object, **kwargs: object) -> object:
        if self.handler is None:
            return self.__wrapped__(*args, **kwargs)
        return self.handler(self.__wrapped__, *args, **kwargs)

    # Hides this frame from `dotenv`, which searches from the nearest caller whose file exists.
    __call__.__code__ = __call__.__code__.replace(co_filename="<preload>")

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        return getattr(self.__wrapped__, name)

    def __eq__(self, other: object) -> bool:  # For tests such as `os.stat in os.supports_fd`.
        return other is self or other is self.__wrapped__

    def __hash__(self) -> int:
        return hash(self.__wrapped__)

    def __reduce__(self) -> tuple[object, ...]:  # A pickle must not need this module.
        return partial, (self.__wrapped__,)

    def restore(self, owner: object, name: str) -> None:
        """Puts the function back, unless the library has replaced it meanwhile."""
        self.handler = None
        if getattr(owner, name) is self:
            setattr(owner, name, self.__wrapped__)


_WATCHED: dict[object, _Watched] = {}
"""The one replacement of each function, so that a later recording also sees kept references."""


def library_frames() -> Iterator[FrameType]:
    """Yields the frames from a watched call out to the module that is being imported."""
    for frame in calling_frames():
        path = frame.f_code.co_filename
        if path.startswith(MACHINERY_FILE[:-1]):  # Without `>`, it also matches `_external`.
            return
        if not path.startswith((_OWN_DIRECTORY, "<preload>")) and module_of(frame) != "contextlib":
            yield frame


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def is_harmless(action: Action) -> bool:
    """Returns whether a module that may take an action is among the callers."""
    return any(is_among(module_of(frame), HARMLESS[action]) for frame in library_frames())
