"""Finds the interpreter and package directories that a sandboxed program needs.

Discovery inspects the file layout, as the interpreter does, and executes nothing.
"""

from __future__ import annotations

import os
import pwd
import re
import shlex
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.util.path_text import as_path, once_per_pass, resolve_links

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

_SCRIPTS_MAX: Final = 4
"""The kernel's limit on nested shebang interpreters."""
_FIRST_LINE_BYTES: Final = 256
_PARTS: Final = ("bin", "lib", "lib64", "include", "pyvenv.cfg")
"""The parts of an installation prefix to expose; it may also hold unrelated files."""


class Program(NamedTuple):
    """An executable and the paths that it needs in a sandbox.

    Attributes:
        path: the executable, with pyenv shims resolved.
        needs: required files and directories, with symlinks unresolved.
    """

    path: Path
    needs: tuple[Path, ...]


def find_program(name: str, environ: Mapping[str, str], cwd: Path) -> Program | None:
    """Resolves a program and its interpreter's paths; returns None if it is not found.

    A name containing a slash is relative to `cwd`. Other names are looked up in PATH.
    """
    path = program_path(name, environ, cwd)
    if path is None:
        return None
    needs: dict[str, None] = {}
    current: Path | None = path
    for _ in range(1 + _SCRIPTS_MAX):
        if current is not None:
            needs.update(dict.fromkeys(_installation_paths(str(current))))
            current = _interpreter(current, environ, cwd)
    return Program(path, tuple(map(as_path, needs)))


def resolve_symlinks(path: Path) -> tuple[Path, dict[Path, str]]:
    """Resolves a path; also returns each traversed symlink and its target."""
    real, links = resolve_links(str(path))
    return as_path(real), {as_path(link): target for link, target in links.items()}


def program_path(name: str, environ: Mapping[str, str], cwd: Path) -> Path | None:
    """Finds an executable by name, resolving pyenv shims."""
    if "/" in name:
        path = as_path(os.path.join(cwd, name))
        return path if path.exists() else None
    for directory in environ.get("PATH", os.defpath).split(":"):
        found = os.path.join(cwd, directory, name)
        if os.access(found, os.X_OK) and not os.path.isdir(found):
            path = as_path(found)
            is_shim = path.parts[-2] == "shims" and (path.parent.parent / "versions").is_dir()
            return _resolve_shim(path, environ, cwd) if is_shim else path
    return None


def _resolve_shim(shim: Path, environ: Mapping[str, str], cwd: Path) -> Path | None:
    """Returns the executable that a pyenv shim would run in `cwd`."""
    root = shim.parent.parent
    chosen = [version for version in environ.get("PYENV_VERSION", "").split(":") if version]
    for directory in (cwd, *cwd.parents):
        chosen = chosen or _read_version_file(directory / ".python-version")
    for version in chosen or _read_version_file(root / "version") or ["system"]:
        if version == "system":
            directories = environ.get("PATH", os.defpath).split(":")
            rest = ":".join(
                directory for directory in directories if Path(directory) != shim.parent
            )
            found = shutil.which(shim.name, path=rest)
            if found is not None:
                return Path(found)
        for directory in _versions(root / "versions", version):
            if (directory / "bin" / shim.name).exists():
                return directory / "bin" / shim.name
    return None


def _versions(directory: Path, version: str) -> list[Path]:
    """Returns installed versions matching a prefix such as `3.11`, newest first."""
    if (directory / version).exists():
        return [directory / version]
    installed = [path for path in directory.iterdir() if path.name.startswith(f"{version}.")]
    return sorted(
        installed, key=lambda path: [*map(int, re.findall(r"\d+", path.name))], reverse=True
    )


def read_head(path: str | Path, size: int = 1 << 16) -> bytes:
    """Reads the start of a file without blocking: sandboxed code may have left a FIFO there."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
    try:
        return os.pread(descriptor, size, 0)
    finally:
        os.close(descriptor)


def _read_version_file(path: Path) -> list[str]:
    with suppress(OSError, UnicodeError):
        lines = read_head(path).decode().splitlines()
        return [word for line in lines for word in line.partition("#")[0].split()]
    return []


def _interpreter(path: Path, environ: Mapping[str, str], cwd: Path) -> Path | None:
    """Returns the interpreter named in a script's shebang line."""
    try:
        line = read_head(path, _FIRST_LINE_BYTES).partition(b"\n")[0]
    except OSError:
        return None
    words = os.fsdecode(line[2:]).split(None, 1) if line.startswith(b"#!") else []
    if len(words) > 1 and Path(words[0]).name == "env":
        with suppress(ValueError):
            words = [w for w in shlex.split(words[1]) if not w.startswith("-") and "=" not in w]
    return program_path(words[0], environ, cwd) if words else None


def _installation_paths(path: str, seen: frozenset[str] = frozenset()) -> Iterator[str]:
    """Yields the installation paths of an interpreter and of each symlink leading to it."""
    real, links = resolve_links(path)
    for file in (path, *links, real):
        prefix, _, directory = file.rpartition("/")[0].rpartition("/")
        if directory != "bin" or prefix in seen:
            continue
        seen |= {prefix}
        parts, base = _installation(prefix)
        yield from parts
        if base is not None:
            yield from _installation_paths(os.path.join(base, "python3"), seen)


@once_per_pass
def _installation(prefix: str) -> tuple[tuple[str, ...], Path | None]:
    """Returns a prefix's own paths, and for a virtual environment its `_base_interpreter_dir`."""
    settings, user = f"{prefix}/pyvenv.cfg", f"{passwd_home()}/.local/lib"
    is_venv, is_conda = os.path.isfile(settings), os.path.isdir(f"{prefix}/conda-meta")
    needs_versions = not (is_venv or is_conda) or os.path.isdir(user)  # `lib` is slow to list.
    versions = _python_versions(prefix) if needs_versions else []
    parts: list[str] = []
    if is_conda:
        parts.append(prefix or "/")
    elif is_venv or versions or os.path.isdir(f"{prefix}/lib/node_modules"):
        parts += filter(os.path.exists, (f"{prefix}/{part}" for part in _PARTS))
    parts += filter(os.path.isdir, (f"{user}/{version}/site-packages" for version in versions))
    return tuple(parts), _base_interpreter_dir(as_path(settings)) if is_venv else None


def _python_versions(prefix: str) -> list[str]:
    """Returns the names of an installation's standard libraries, such as `python3.12`."""
    with suppress(OSError):
        names = (name for name in os.listdir(f"{prefix}/lib") if name.startswith("python3"))
        return [name for name in names if os.path.exists(f"{prefix}/lib/{name}/os.py")]
    return []


def _base_interpreter_dir(settings: Path) -> Path:
    """Returns the directory of a virtual environment's base interpreter."""
    with suppress(OSError, UnicodeError):
        for line in read_head(settings).decode().splitlines():
            key, _, value = line.partition("=")
            if key.strip() == "home" and value.strip().startswith("/"):
                return as_path(value.strip())
    return settings.parent


def passwd_home() -> Path:
    """Returns the home directory from the password database, ignoring HOME."""
    try:
        return as_path(pwd.getpwuid(os.getuid()).pw_dir)
    except KeyError:
        return Path("/nonexistent")
