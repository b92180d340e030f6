"""What confined code sees of this machine's files, as words for bubblewrap.

The root is empty but for what is named here: the system as every user may read it, the working
folder, and the interpreters that are needed. The nearest rule to a file wins.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.command.confine_outside import FIRST_FILE
from maxwell.command.confine_python import own_home, trace
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

_SYSTEM: Final = (
    "/usr", "/bin", "/etc", "/gnu", "/home/linuxbrew/.linuxbrew", "/lib", "/lib32", "/lib64",
    "/libx32", "/nix", "/opt", "/run/current-system", "/sbin", "/sys/devices/system/cpu",
)  # fmt: skip
"""Programs, their libraries and their settings. All else that a machine holds is somebody's."""
_PLACES: Final = frozenset(map(Path, (*_SYSTEM, "/", "/usr/bin", "/usr/sbin")))
"""Homes of users that nobody logs in as."""
_OWN: Final = ("/boot", "/dev", "/etc", "/proc", "/run", "/sys")
"""No working folder is in these, but for two places that users write to."""
_FREE: Final = ("/dev/shm", "/run/media")  # noqa: S108 - it is not written to
_SHARED: Final = ("/home", "/media", "/mnt", "/srv", "/tmp", "/var", "/var/tmp", *_FREE)  # noqa: S108
"""None is one of these, or above them."""
_SECRETS_IN: Final = ("/etc", "/opt", "/usr/local")
"""Where files are looked for that not everybody may read: packages keep none elsewhere."""
_ENTRIES_MAX: Final = 50_000
"""So many are looked at, a tenth of a second. Folders beyond that are not shown to root's code."""
_SCRATCH: Final = (Path("/tmp"), Path("/dev/shm"))  # noqa: S108 - confined code gets its own
SCRATCH_BYTES: Final = 1 << 30
"""They are in memory, which nobody pays rent for, and hold so much each."""
_SOCKETS: Final = Path("/proc/net/unix")
"""All that have a name, whoever listens on them."""


class View:
    """Collects rules, and puts them into the order in which they hold.

    Args:
        cwd: the working folder, which may be written.
        environ: the caller's variables.

    Attributes:
        files: the contents given to `replace`, in the order of their descriptors.

    Raises:
        ConfigError: MX1060 when the folder holds what has to stay hidden.
    """

    def __init__(self, cwd: Path, environ: Mapping[str, str]) -> None:
        self.cwd = cwd
        self.files: list[bytes] = []
        check_folder(cwd, environ)
        self._rules: dict[Path, tuple[str, ...]] = {}
        self._closed = [Path("/dev"), Path("/proc")]
        for name in _SYSTEM:
            self.show(Path(name))
        self._rules[Path("/proc")] = ("--proc", "/proc")
        self._rules[Path("/dev")] = ("--dev", "/dev")
        for scratch in _SCRATCH:
            self._rules[scratch] = ("--size", str(SCRATCH_BYTES), "--tmpfs", str(scratch))
        self._rules[Path("/var/tmp")] = ("--symlink", "/tmp", "/var/tmp")  # noqa: S108
        for secret in (*_secrets(), *_homes(environ)):
            if self.sees(secret) and secret not in _PLACES:
                self._hide(secret)
        self._rules[cwd] = ("--bind", str(cwd), str(cwd))
        # What it writes is looked at before it is run; git would run hooks and settings unasked.
        self.protect(cwd / ".git")

    def show(self, path: Path) -> None:
        """Shows a file or a folder for reading, with the links that lead to it."""
        real = self.follow(path)
        if real.exists() and not (self.sees(real) and not self._may_write(real)):
            self._pin(real)
            self._rules[real] = ("--ro-bind", str(real), str(real))

    def follow(self, path: Path) -> Path:
        """Shows the links on a path, and returns where it leads."""
        real, links = trace(path)
        for link, target in links.items():
            if not self.sees(link):
                self._rules[link] = ("--symlink", target, str(link))
        return real

    def protect(self, path: Path) -> None:
        """Makes a part of the working folder read-only, if it is one."""
        real = Path(os.path.realpath(path))
        if self.cwd in real.parents and real.exists():
            self.show(real)

    def mount(self, source: Path, target: Path) -> None:
        """Shows a file under another name."""
        self._rules[target] = ("--ro-bind", str(source), str(target))

    def replace(self, path: Path, content: bytes) -> None:
        """Covers a path without symbolic links with a read-only file that cannot be moved."""
        if self._may_write(path):
            self._pin(path)
        self._rules[path] = ("--ro-bind-data", str(FIRST_FILE + len(self.files)), str(path))
        self.files.append(content)

    def sees(self, path: Path) -> bool:
        """Returns whether a path without symbolic links is there."""
        rule = self._rule(path)
        return rule is not None and rule[0] in {"--bind", "--ro-bind"} and rule[1] == rule[2]

    def words(self) -> list[str]:
        """Returns the arguments: folders before what is in them."""
        for socket in _sockets():
            if self.sees(socket):
                self._hide(socket)
        for scratch in _SCRATCH:
            self._close_in(scratch)
        words: list[str] = []
        for _, rule in sorted(self._rules.items(), key=lambda rule: rule[0].parts):
            words += rule
        for folder in (*self._closed, Path("/")):
            words += ("--remount-ro", str(folder))
        return [*words, "--chdir", str(self.cwd)]

    def _rule(self, path: Path) -> tuple[str, ...] | None:
        for folder in (path, *path.parents):
            if folder in self._rules:
                return self._rules[folder]
        return None

    def _may_write(self, path: Path) -> bool:
        rule = self._rule(path)
        return rule is not None and rule[0] == "--bind"

    def _pin(self, path: Path) -> None:
        """Keeps the folders between the working folder and a path from being moved away."""
        for folder in path.parents:
            if folder in self._rules or self.cwd not in folder.parents:
                return
            self._rules[folder] = ("--bind", str(folder), str(folder))

    def _close_in(self, scratch: Path) -> None:
        """Closes the way to what is shown of a scratch folder: nothing written there would last."""
        for path in list(self._rules):
            if scratch in path.parents:
                top = scratch / path.relative_to(scratch).parts[0]
                if top not in self._rules:
                    self._hide(top)

    def _hide(self, path: Path) -> None:
        if path.is_dir():  # an empty one takes its place
            self._rules[path] = ("--tmpfs", str(path))
            self._closed.append(path)
        else:
            self._rules[path] = ("--ro-bind", os.devnull, str(path))


def check_folder(cwd: Path, environ: Mapping[str, str]) -> None:
    """Refuses a working folder that holds what others may not have.

    Args:
        cwd: its real path.
        environ: the caller's variables.

    Raises:
        ConfigError: MX1060.
    """
    homes = _homes(environ)
    system = {Path(name) for name in (*_SYSTEM, *_OWN, *_SHARED)}
    if any(cwd == folder or cwd in folder.parents for folder in homes):
        why = "it holds your home folder"
    elif any(cwd == folder or cwd in folder.parents for folder in system):
        why = "it holds what belongs to the system"
    elif _is_in(cwd, _OWN) and not _is_in(cwd, _FREE):
        why = "it belongs to the system"
    else:
        return
    raise ConfigError(
        f"cannot confine code to {cwd}: {why}",
        code="MX1060",
        hint="its folder is open to confined code: make one for it, and run it from there",
    )


def _homes(environ: Mapping[str, str]) -> set[Path]:
    """Returns the home folder by all its names; a service may have it among the system's."""
    return {Path(os.path.realpath(home)) for home in (own_home(), environ.get("HOME") or "/")}


def _secrets() -> Iterator[Path]:
    """Yields what not everybody may read, and this user may."""
    seen = 0
    waiting: list[str] = list(_SECRETS_IN)
    for folder in waiting:  # it grows
        if seen > _ENTRIES_MAX:
            if os.getuid() == 0:
                yield Path(folder)
            continue
        # A folder that is gone has none.
        with suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                seen += 1
                if entry.is_symlink():
                    continue
                mode = entry.stat(follow_symlinks=False).st_mode
                is_folder = stat.S_ISDIR(mode)
                needed = 0o005 if is_folder else 0o004
                if mode & needed != needed:
                    if os.access(entry.path, os.R_OK):
                        yield Path(entry.path)
                elif is_folder:
                    waiting.append(entry.path)


def _sockets() -> Iterable[Path]:
    """Returns the sockets of this machine that have a name: each would lead out."""
    found: set[Path] = set()
    with suppress(OSError):
        for line in _SOCKETS.read_bytes().splitlines()[1:]:
            words = line.split(None, 7)
            if len(words) == 8 and not words[7].startswith(b"@"):
                path = Path(os.path.realpath(os.fsdecode(words[7])))
                if path.is_socket():
                    found.add(path)
    return found


def _is_in(path: Path, folders: Iterable[str]) -> bool:
    return any(Path(folder) in path.parents for folder in folders)
