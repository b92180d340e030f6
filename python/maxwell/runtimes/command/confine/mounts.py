"""Builds the sandbox's file system layout as bubblewrap arguments.

The root contains only world-readable system files, the working directory, requested directories and
required interpreters. Host files keep their host paths, so one rule masks or protects each of them.
The most specific rule for a path wins.
"""

from __future__ import annotations

import copy
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.runtimes.command.confine.interpreter import passwd_home
from maxwell.runtimes.command.confine.private_paths import SYSTEM_SECRETS, host_sockets
from maxwell.util.path_text import as_path, is_within, parents_of, real_path, resolve_links

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from maxwell.config.schema import DirConfig

_SYSTEM: Final = (
    "/usr", "/bin", "/etc", "/gnu", "/home/linuxbrew/.linuxbrew", "/lib", "/lib32", "/lib64",
    "/libx32", "/nix", "/opt", "/run/current-system", "/sbin", "/sys/devices/system/cpu",
)  # fmt: skip
"""System programs, libraries and configuration. Other paths may hold private data."""
_PLACEHOLDER_HOMES: Final = frozenset((*_SYSTEM, "/", "/usr/bin", "/usr/sbin"))
"""Placeholder home directories of system accounts, which must not be hidden."""
_RESERVED: Final = ("/boot", "/dev", "/etc", "/proc", "/run", "/sys")
"""The working directory may not be inside these, except under `_RESERVED_EXCEPTIONS`."""
_RESERVED_EXCEPTIONS: Final = ("/dev/shm", "/run/media")  # noqa: S108 - it is not written to
_SHARED: Final = (
    "/home", "/media", "/mnt", "/srv", "/tmp", "/var", "/var/tmp",  # noqa: S108
    *_RESERVED_EXCEPTIONS,
)  # fmt: skip
"""The working directory may not be one of these or an ancestor of one."""
_OF_OTHERS: Final = frozenset(
    path for name in (*_SYSTEM, *_RESERVED, *_SHARED) for path in (name, *parents_of(name))
)
_SCRATCH: Final = ("/tmp", "/dev/shm")  # noqa: S108 - confined code gets its own
HOME: Final = Path("/run/home")
"""The private home directory. It is outside /home, where host paths and symlinks may be mounted."""
_SERVICES: Final = "/run/maxwell"
"""Where a sandbox has Maxwell's own programs and sockets."""
SECCOMP_FD: Final = 7
"""The descriptor from which bubblewrap reads the seccomp filter. The replaced files follow it."""
DIRECTORIES_MAX: Final = 32
"""Limit on requested directories, since each is searched for `.env` files."""
SCRATCH_BYTES: Final = 1 << 30
"""The size limit of each writable tmpfs."""


class MountPlan:
    """Collects and orders the sandbox's mount rules.

    Args:
        cwd: the writable working directory.
        environ: the caller's environment.
        dirs: additional directories to mount.
        shown_as: the working directory's path in the sandbox, if it differs from the host's.

    Attributes:
        directories: the resolved working directory and additional directories.
        files: the contents given to `replace`, in the order of their descriptors.

    Raises:
        ConfigError: MX1060 if the directory would expose home or system files.
    """

    def __init__(
        self,
        cwd: Path,
        environ: Mapping[str, str],
        dirs: Sequence[DirConfig] = (),
        shown_as: Path | None = None,
    ) -> None:
        self.cwd = cwd
        self.shown_as = str(shown_as or cwd)
        self.files: list[bytes] = []
        check_working_directory(cwd, environ)
        check_directories(dirs, cwd, environ)
        # Each `--dir` is mounted at its host path, and any other guest path is a link to that.
        self._requested = {real_path(entry.host): entry.read_only for entry in dirs}
        self.directories = tuple(dict.fromkeys([cwd, *map(as_path, self._requested)]))
        self._links = {as_path(e.guest): e.host for e in dirs if as_path(e.guest) != e.host}
        self._rules: dict[str, tuple[str, ...]] = {}  # Bubblewrap's words, by sandbox path.
        self._installations: set[Path] = set()
        self._read_only = ["/dev", "/proc"]  # Remounted read-only once all else is mounted.
        for name in _SYSTEM:
            self.expose(name)
        self._rules["/proc"] = ("--proc", "/proc")
        self._rules["/dev"] = ("--dev", "/dev")
        for scratch in (*_SCRATCH, str(HOME)):
            self._rules[scratch] = ("--size", str(SCRATCH_BYTES), "--tmpfs", scratch)
        self._rules["/var/tmp"] = ("--symlink", "/tmp", "/var/tmp")  # noqa: S108
        for secret in (*SYSTEM_SECRETS.paths(), *_homes(environ)):
            if self.is_visible(secret) and secret not in _PLACEHOLDER_HOMES:
                self._hide(secret)
        self._rules[self.shown_as] = ("--bind", str(cwd), self.shown_as)
        own = {} if shown_as else {str(cwd): False}
        for path, is_read_only in sorted((own | self._requested).items()):
            self._pin(path)
            self._rules[path] = ("--ro-bind" if is_read_only else "--bind", path, path)
            if path in self._read_only:
                self._read_only.remove(path)
        for entry in dirs:
            self.follow(entry.host)
        for path in self.directories:
            # Users can review other output before running it, but git runs hooks automatically.
            self.protect(f"{path}/.git")

    def expose(self, path: str | Path) -> None:
        """Mounts a path read-only, along with the symlinks leading to it.

        If the user already mounted this path with `--dir`, its access mode is unchanged.
        """
        real = self._follow(str(path))
        if real in self._requested or not as_path(real).exists():
            return
        if self.is_writable(real) or not self.is_visible(real):
            self._pin(real)
            self._rules[real] = ("--ro-bind", real, real)

    def expose_installation(self, path: Path) -> None:
        """Mounts part of an interpreter's installation, such as its `lib` directory."""
        if path in self._installations:
            return
        self._installations.add(path)
        parent = os.path.dirname(path)
        prefix = real_path(parent)
        is_conda = os.path.isdir(f"{path}/conda-meta")
        # An earlier command could have replaced `.venv/lib` with a link to any directory.
        is_untrusted = self.is_untrusted(prefix) and path.is_symlink()
        if is_conda or not (is_untrusted or prefix in self._requested):
            self.expose(path)
        else:
            self._follow(parent)

    def link_into_home(self, path: Path) -> None:
        """Symlinks a path in the real home directory into the sandbox's home directory.

        The link has the same path relative to the home directory.
        """
        link = HOME / path.relative_to(passwd_home())
        if not any(_overlap(link, other) for other in self._links):
            self._links[link] = path

    def follow(self, path: Path) -> Path:
        """Recreates a path's symlinks in the sandbox and returns the resolved path."""
        return as_path(self._follow(str(path)))

    def _follow(self, path: str) -> str:
        real, links = resolve_links(path)
        for link, target in links.items():
            if not self.is_visible(link):
                self._rules[link] = ("--symlink", target, link)
        return real

    def protect(self, path: str | Path) -> None:
        """Makes a path read-only if it is inside a writable directory."""
        real = real_path(path)
        if real != str(self.cwd) and self.is_writable(real):
            self.expose(real)

    def conceal(self, path: Path) -> None:
        """Hides a private directory if it is inside a mounted one."""
        if self.is_visible(real := real_path(path)):
            self._pin(real)
            self._hide(real)

    def show_empty(self, directory: Path) -> None:
        """Makes a resolved directory exist in the sandbox, without its contents."""
        self._hide(str(directory))

    def mount(self, source: Path, target: Path) -> None:
        """Mounts a file or directory read-only at a different path."""
        self._rules[str(target)] = ("--ro-bind", str(source), str(target))

    def mount_device(self, path: Path) -> None:
        """Lets the command open one of the host's devices, if it exists."""
        self._rules[str(path)] = ("--dev-bind-try", str(path), str(path))

    def keep_writable(self, path: Path) -> None:
        """Leaves one of the sandbox's own file systems writable."""
        self._read_only.remove(str(path))

    def mount_executable(self, source: Path, target: Path) -> None:
        """Mounts a script read-only, or an executable copy if it lacks execute permission."""
        if os.access(source, os.X_OK):
            self.mount(source, target)
        else:
            self.replace(target, source.read_bytes())
            self._rules[str(target)] = ("--perms", "0555", *self._rules[str(target)])

    def link(self, path: Path, target: Path) -> None:
        self._rules[str(path)] = ("--symlink", str(target), str(path))

    def replace(self, path: Path, content: bytes) -> None:
        """Covers a resolved path in the sandbox with a read-only file holding `content`.

        The command cannot rename the file or its parent directories.
        """
        self._pin(name := str(path))
        self._rules[name] = ("--ro-bind-data", str(SECCOMP_FD + 1 + len(self.files)), name)
        self.files.append(content)

    @property
    def writable(self) -> list[str]:
        """The host's directories that the command can modify."""
        return [rule[1] for rule in self._rules.values() if rule[0] == "--bind"]

    @property
    def covered(self) -> list[str]:
        """The host's paths that are hidden or replaced."""
        covers = ("--tmpfs", "--ro-bind-data", os.devnull)
        return [
            path for path, rule in self._rules.items() if rule[0] in covers or rule[1] in covers
        ]

    def is_visible(self, path: str | Path) -> bool:
        """Returns whether a resolved path is visible in the sandbox."""
        rule = self._rule(path)
        return rule is not None and rule[0] in {"--bind", "--ro-bind"} and rule[1] == rule[2]

    def arguments(self, *, supports_size: bool = True) -> list[str]:
        """Returns the bubblewrap arguments, with parent mounts first.

        Raises:
            ConfigError: MX1060 if a requested guest path is already in use.
        """
        if HOME in self._links:
            del self._rules[str(HOME)]
        for link, target in self._links.items():
            rule = self._rule(link)
            if (rule and "--tmpfs" not in rule) or any(is_within(p, link) for p in self._rules):
                raise _guest_path_error(link)
            self._rules[str(link)] = ("--symlink", real_path(target), str(link))
        for socket in host_sockets():
            if self.is_visible(socket):
                self._hide(socket)
        for scratch in _SCRATCH:
            self._protect_mount_parents(scratch)
        parts: list[str] = []
        for _, rule in sorted(self._rules.items(), key=lambda rule: rule[0].split("/")):
            # Every bubblewrap that supports --size also supports --perms.
            parts += rule[2:] if rule[0] in {"--size", "--perms"} and not supports_size else rule
        for directory in (*self._read_only, "/"):
            parts += ("--remount-ro", directory)
        return [*parts, "--chdir", self.shown_as]

    def _rule(self, path: str | Path) -> tuple[str, ...] | None:
        directory = str(path)
        while directory and directory not in self._rules:
            directory = directory.rpartition("/")[0]
        return self._rules.get(directory)

    def is_writable(self, path: str | Path) -> bool:
        """Returns whether the command can modify a resolved host path."""
        rule = self._rule(path)
        return rule is not None and rule[0] == "--bind"

    def is_untrusted(self, path: str | Path) -> bool:
        """Returns whether an earlier sandboxed command could have written to a path.

        This includes paths that are read-only in this sandbox.
        """
        return any(is_within(path, root) for root in self.untrusted)

    @property
    def untrusted(self) -> list[str]:
        """The host's paths that the user has let the command write."""
        writable = (root for root, is_read_only in self._requested.items() if not is_read_only)
        return [str(self.cwd), *writable]

    @property
    def untrusted_aliases(self) -> list[str]:
        """The other paths that those have in the sandbox."""
        links = (link for link, host in self._links.items() if self.is_untrusted(real_path(host)))
        return [*{self.shown_as} - {str(self.cwd)}, *map(str, links)]

    def trusted_part(self) -> MountPlan:
        """Returns a finished plan without its untrusted paths, devices and Maxwell's services.

        The working directory is empty and read-only.
        """
        part = copy.copy(self)
        part._rules, part._links, part._requested, part.files = {}, {}, {}, []
        part._read_only = ["/dev", "/proc"]
        left_out = (*self.untrusted, self.shown_as, _SERVICES)
        for path, rule in self._rules.items():
            if any(is_within(path, root) for root in left_out):
                continue
            if "--ro-bind-data" in rule or rule[0] == "--tmpfs":
                part._hide(path)
            elif rule[0] not in {"--bind", "--dev-bind-try"}:
                part._rules[path] = rule
        for path in self.untrusted:
            part.conceal(as_path(path))
        part._rules[self.shown_as] = ("--tmpfs", self.shown_as)
        part._read_only.append(self.shown_as)
        return part

    def _pin(self, path: str) -> None:
        """Bind-mounts the writable parents of a path, so that the command cannot rename them."""
        for directory in parents_of(path):
            if directory in self._rules or not self.is_writable(directory):
                return
            self._rules[directory] = ("--bind", directory, directory)

    def _protect_mount_parents(self, scratch: str) -> None:
        """Makes the directories between `scratch` and its nested mounts read-only.

        `scratch` is a tmpfs, so files written to those directories would be silently lost.
        """
        for path in list(self._rules):
            if path.startswith(below := f"{scratch}/"):
                top = below + path.removeprefix(below).partition("/")[0]
                if top not in self._rules:
                    self._hide(top)

    def _hide(self, path: str) -> None:
        if as_path(path).is_dir():  # Cover it with an empty directory.
            self._rules[path] = ("--tmpfs", path)
            self._read_only.append(path)
        else:
            self._rules[path] = ("--ro-bind", os.devnull, path)


def check_working_directory(cwd: Path, environ: Mapping[str, str]) -> None:
    """Rejects a resolved working directory that would expose home or system files.

    Raises:
        ConfigError: MX1060.
    """
    if reason := unsafe_directory_reason(cwd, environ):
        raise ConfigError(
            f"cannot use {cwd} as the sandbox's working directory: {reason}",
            code="MX1060",
            hint="run the command from a dedicated directory, because sandboxed code can read and "
            "write its working directory",
        )


def check_directories(dirs: Sequence[DirConfig], cwd: Path, environ: Mapping[str, str]) -> None:
    """Rejects additional directories that are unsafe or that conflict with other mounts.

    Raises:
        ConfigError: MX1060.
    """
    if len(dirs) > DIRECTORIES_MAX:
        raise ConfigError(
            f"dirs: too many entries (maximum {DIRECTORIES_MAX})",
            code="MX1060",
            hint="mount a common parent directory",
        )
    hosts = {entry: as_path(real_path(entry.host)) for entry in dirs}
    writable = [real for entry, real in hosts.items() if not entry.read_only]
    used = [cwd, *hosts.values()]
    for entry, real in hosts.items():
        reason, hint = unsafe_directory_reason(real, environ), "mount a more specific directory"
        if not (os.path.isdir(real) or os.path.isfile(real)):
            reason, hint = "no such directory", "create the directory"
        if entry.read_only and real in writable:
            reason, hint = "it is listed as both read-only and writable", "remove one entry"
        for link in resolve_links(str(entry.host))[1]:
            if _is_in(link, (cwd, *writable)):
                reason = f"{link} is a symlink that sandboxed code can modify"
                hint = f"if you trust its target, mount {real} instead"
        if reason:
            raise ConfigError(
                f"dirs: cannot mount {entry.host}: {reason}", code="MX1060", hint=hint
            )
        guest = as_path(entry.guest)
        if guest == entry.host:
            continue
        system = () if guest.is_relative_to(HOME) else map(as_path, (*_SYSTEM, *_RESERVED))
        if (
            guest.root != "/"
            or str(guest) in _SCRATCH
            or any(_overlap(guest, p) for p in (*used, *system))
        ):
            raise _guest_path_error(guest)
        used.append(guest)


def unsafe_directory_reason(path: Path, environ: Mapping[str, str]) -> str | None:
    """Returns why a resolved directory must not be mounted, or None if it is safe."""
    if any(is_within(home, path) for home in _homes(environ)):
        return "it contains your home directory"
    if str(path) in _OF_OTHERS:
        return "it contains system files or files of other users"
    if _is_in(path, _RESERVED) and not _is_in(path, _RESERVED_EXCEPTIONS):
        return "it is a system directory"
    return None


def is_system_path(path: Path) -> bool:
    """Returns whether a resolved path is inside a directory that every sandbox shows."""
    return _is_in(path, _SYSTEM)


def _guest_path_error(guest: Path) -> ConfigError:
    return ConfigError(
        f"dirs: guest path {guest} overlaps another directory in the sandbox",
        code="MX1060",
        hint="use an unused path such as /data, or omit the guest path to use the host path",
    )


def _overlap(first: Path, second: Path) -> bool:
    return is_within(first, second) or is_within(second, first)


def _homes(environ: Mapping[str, str]) -> set[str]:
    """Returns the home directories from the password database and from `HOME`.

    The home directory of a service account may be under a system path.
    """
    return {real_path(home) for home in (passwd_home(), environ.get("HOME") or "/")}


def _is_in(path: str | Path, directories: Iterable[str | Path]) -> bool:
    return not {*map(str, directories)}.isdisjoint(parents_of(str(path)))
