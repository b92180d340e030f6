"""Watches an import's use of files, the working directory, processes and the network.

An import may read files that are the same for all tasks. A *probe*, which only tests whether
another path exists, becomes a check in each fork. Other uses are refused, unless `HARMLESS` in
`known_libraries` allows them. Audit events show most uses, and patches of `os` show the rest.
"""

from __future__ import annotations

import os
import stat
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from ..libraries import STANDARD_LIBRARY, is_library_path, users_plugins
from .record import Recording, is_harmless, library_frames, module_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from ..known_libraries import Action

_SYSTEM_PATHS: Final = (
    "/dev/null/",
    "/dev/random/",
    "/dev/urandom/",
    "/etc/",
    "/proc/",
    "/sys/",
    "/usr/",
)
_PER_PROCESS: Final = ("/cgroup", "/cmdline", "/cwd", "/environ")
_WRITE_FLAGS: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_ACTIONS: Final[dict[str, tuple[Action, str]]] = {
    **dict.fromkeys(
        ("os.link", "os.remove", "os.rename", "os.rmdir", "os.symlink"), ("files", "changes files")
    ),
    **dict.fromkeys(
        ("tempfile.mkdtemp", "tempfile.mkstemp"), ("process", "creates a temporary file")
    ),
    **dict.fromkeys(
        ("socket.connect", "socket.getaddrinfo", "socket.sendto"), ("network", "opens a connection")
    ),
    **dict.fromkeys(
        ("os.exec", "os.fork", "os.posix_spawn", "os.system", "subprocess.Popen"),
        ("process", "starts a process"),
    ),
    "os.chdir": ("process", "changes the working directory"),
    "resource.setrlimit": ("process", "changes a resource limit"),
    "sqlite3.connect": ("files", "opens a database"),
}
"""The audit events that keep an import from being shared."""
_stat: Final = os.stat
_handlers: Final[dict[str, Callable[[str, tuple[Any, ...]], None]]] = {}


def install_audit_hook() -> None:
    """Must be called once. The hook cannot be removed, but is idle between recordings."""

    def hook(event: str, args: tuple[Any, ...]) -> None:
        if event in _handlers and any(library_frames()):
            _handlers[event](event, args)

    sys.addaudithook(hook)


class OutsideWatcher:
    """Installs the handlers for one recording, which removes them when it finishes."""

    def __init__(self, recording: Recording) -> None:
        self._recording = recording
        self._probed: set[tuple[str, str]] = set()
        _handlers.update(dict.fromkeys(_ACTIONS, self._on_action))
        _handlers.update(dict.fromkeys(("open", "os.listdir", "os.scandir"), self._on_open))
        _handlers["os.mkdir"] = self._on_mkdir
        recording.finish.callback(_handlers.clear)
        for name in ("access", "lstat", "stat"):
            recording.watch(os, name, self._on_probe)
        for name in ("getcwd", "getcwdb"):
            recording.watch(os, name, self._on_getcwd)

    def _on_action(self, event: str, _args: tuple[Any, ...]) -> None:
        self._recording.refuse_unless_harmless(*_ACTIONS[event])

    def _on_open(self, event: str, args: tuple[Any, ...]) -> None:
        if (path := _path_of(args[0])) is None or path == os.devnull:
            return
        if event == "open" and args[2] & _WRITE_FLAGS:
            self._recording.refuse_unless_harmless("files", f"writes {path}")
        elif path in ("/dev/random", "/dev/urandom"):
            self._recording.refuse_unless_harmless("random", "draws random numbers")
        elif any(module_of(frame) == "dotenv.main" for frame in library_frames()):
            self._recording.refuse(f"reads {path}")  # It may hold keys, wherever it is.
        elif _is_constant(path):
            return
        elif _file_type(path):
            self._recording.refuse_unless_harmless("files", f"reads {path}")
        else:
            self._add_probe(path)

    def _on_mkdir(self, _event: str, args: tuple[Any, ...]) -> None:
        path = os.fsdecode(args[0])
        if not os.path.isabs(path) or not _file_type(path):  # The first task has created any cache.
            self._recording.refuse(f"creates {path}")
        self._add_probe(path)

    def _on_probe(
        self, probe: Callable[..., object], path: object, *args: object, **kwargs: object
    ) -> object:
        if (name := _path_of(path)) is not None and not _is_constant(name):
            self._add_probe(name)
        elif name == STANDARD_LIBRARY:  # `importlib.metadata` is searching `sys.path`.
            self._recording.add("check", _check_plugins)
        return probe(path, *args, **kwargs)

    def _add_probe(self, path: str) -> None:
        key = self._recording.package, path
        if key not in self._probed and not is_harmless("files"):
            self._probed.add(key)
            self._recording.add("check", _check_file, path, _file_type(path))

    def _on_getcwd(self, getcwd: Callable[[], str | bytes]) -> str | bytes:
        directory = getcwd()
        if self._recording.allows("directory"):
            return directory
        if not self._recording.settings.has_task_directory:
            self._recording.refuse("reads the working directory, which differs between tasks")
        self._recording.add("check", _check_directory, os.fsdecode(directory))
        return directory


def _path_of(argument: Any) -> str | None:  # noqa: ANN401
    """Returns None for a descriptor."""
    with suppress(TypeError):
        return "." if argument is None else os.fsdecode(argument)
    return None


def _is_constant(path: str) -> bool:
    """Returns whether a file is the same for all tasks, and holds none of their keys."""
    path = os.path.normpath(path)
    if path.endswith("/.env") or (path.startswith("/proc/") and path.endswith(_PER_PROCESS)):
        return False
    is_project = path.startswith("/usr/src/")  # Where many container images keep the user's files.
    return is_library_path(path) or (f"{path}/".startswith(_SYSTEM_PATHS) and not is_project)


def _file_type(path: str) -> int:
    try:
        return stat.S_IFMT(_stat(path).st_mode)
    except (OSError, ValueError):
        return 0


def _check_file(path: str, file_type: int) -> str:
    return "" if _file_type(path) == file_type else f"looks for {path}"


def _check_plugins() -> str:
    name = users_plugins(tuple(map(str, sys.path)))
    return name and f"may load the plugins of {name}"


def _check_directory(directory: str) -> str:
    return "" if os.getcwd() == directory else "reads the working directory, which has changed"
