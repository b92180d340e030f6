"""Finds the user's own modules that a Python program imports, without running any of it.

The program may be for another version of Python, so its text is searched instead of compiled.
`imports_of` finds the names, and `ModuleSearch` resolves each to files, one dotted part at a time.
"""

from __future__ import annotations

import os
import re
import stat
import time
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping

SETTLED_NS: Final = 1_000_000_000
"""The resolution of the coarsest timestamps, within which a second change would not show."""
_FILES_CACHED: Final = 4_096
_SITES_CACHED: Final = 32
_TEXT_BYTES_MAX: Final = 1 << 20
_LIBRARY_DIRECTORIES: Final = frozenset({"site-packages", "dist-packages", "node_modules"})
_NOT_CODE: Final = re.compile(
    r"""(?P<long>\"\"\"|''').*?(?:(?P=long)|\Z)|\#[^\n]*|\\\n"""
    r"""|(?P<short>(?P<quote>["'])(?>\\.|(?!(?P=quote))[^\\\n])*+(?P=quote)?)""",
    re.DOTALL,
)
"""Strings, comments and line continuations. `short` strings stay, since one may name a module."""
_IMPORT: Final = re.compile(
    r"(?:^|[;:])[ \t]*+(?:from[ \t]++(?P<base>[\w.]++)[ \t]++)?import\b[ \t]*+"
    r"(?P<names>\([\w\s,]*+|[\w \t,.]*+)"
    r"""|\b(?:import_module|__import__|run_module)\(\s*+["'](?P<named>\w[\w.]*+)["']""",
    re.MULTILINE,
)
_PATH_CHANGE: Final = re.compile(r"sys\.path\.(?:insert|append)\((.*)")
_LITERAL: Final = re.compile(r"""["']([^"'\n]+)["']""")
_MAPPED: Final = re.compile(r"""['"]([\w.]+)['"]: ['"](/[^'"]+)['"]""")
"""An entry of the finder that setuptools writes for an editable install."""


def read_text(path: Path, bytes_max: int = _TEXT_BYTES_MAX) -> str:
    """Returns the start of a regular file, or else nothing. A job may have left a FIFO there."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY), "rb") as file:
            is_regular = stat.S_ISREG(os.fstat(file.fileno()).st_mode)
            data = file.read(bytes_max) if is_regular else b""
    except OSError, ValueError:
        return ""
    return data.decode("utf-8-sig", errors="replace")


def file_state(path: str | Path) -> tuple[int, ...]:
    """Returns a value that changes with a file or a directory's entries, ending in the ctime."""
    try:
        status = os.stat(path)
    except OSError, ValueError:
        return (0,)
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def cached_per_file[T](parse: Callable[[Path], T]) -> Callable[[Path], T]:
    """Parses a file again only after it has changed. The engine searches them before each job."""

    @lru_cache(maxsize=_FILES_CACHED)
    def parse_once(path: Path, _state: tuple[int, ...]) -> T:
        return parse(path)

    return lambda path: parse_once(path, file_state(path))


class Snapshot:
    """Tells whether the files that a search began to read at `started_ns` are still unchanged."""

    def __init__(self, paths: Iterable[Path], started_ns: int) -> None:
        self._states = {str(path): file_state(path) for path in paths}
        changed_ns = max((state[-1] for state in self._states.values()), default=0)
        self._is_settled = changed_ns < started_ns - SETTLED_NS  # Or an edit could be missed.

    def is_current(self) -> bool:
        states = self._states.items()
        return self._is_settled and all(file_state(path) == state for path, state in states)


class Imports(NamedTuple):
    """The modules that a source names, and the arguments with which it extends `sys.path`."""

    names: tuple[str, ...]
    path_changes: tuple[str, ...]


def imports_of(source: str) -> Imports:
    """Also finds imports within functions. What `from` imports may be a module too.

    >>> imports_of("import a.b as c; from .d import e").names
    ('a.b', '.d', '.d.e')
    """
    code = _NOT_CODE.sub(lambda found: found["short"] or " ", source)
    names: list[str] = []
    for found in _IMPORT.finditer(code):
        parts = (found["named"] or found["names"]).lstrip("(").split(",")
        members = [part.split()[0] for part in parts if part.strip()]
        if (base := found["base"]) is not None:
            members = [base, *(f"{base.removesuffix('.')}.{member}" for member in members)]
        names += members
    return Imports(tuple(dict.fromkeys(names)), tuple(_PATH_CHANGE.findall(code)))


@cached_per_file
def imports_of_file(file: Path) -> Imports:
    return imports_of(read_text(file))


def is_library(path: Path) -> bool:
    return not _LIBRARY_DIRECTORIES.isdisjoint(path.parts)


class ModuleSearch:
    """The places in which one interpreter finds the user's modules.

    Args:
        roots: the directories that come first, such as that of the script.
        prefix: the interpreter's installation or virtual environment, for editable installs.
    """

    def __init__(
        self, roots: Iterable[Path], prefix: Path | None, folder: Path, env: Mapping[str, str]
    ) -> None:
        listed = env["PYTHONPATH"].split(":") if env.get("PYTHONPATH") else []
        self._folder = folder
        self._roots = [*roots, *(Path(os.path.normpath(folder / entry)) for entry in listed)]
        self._below: dict[tuple[str, tuple[Path, ...]], tuple[Path, ...]] = {}
        """Maps each (name, directories) that was looked up to the directories of its submodules."""
        self._mapped: dict[str, Path] = {}  # The directories of editable installs, by package.
        for site in _site_directories(prefix, env):
            added = _site_additions(site)
            self._roots += added.roots
            self._mapped |= added.mapped

    def state(self) -> Hashable:
        """Returns a value that is equal for searches that will find the same in the same files."""
        return self._folder, *map(tuple, (self._roots, self._mapped.items(), self._below.items()))

    def directories(self) -> set[Path]:
        """Returns the directories in which a new entry could change what it has found so far."""
        steps = [(one, part) for part, directories in self._below for one in directories]
        return {one for one, _ in steps} | {one / p for one, p in steps if os.path.isdir(one / p)}

    def imported_by(self, imports: Imports, file: Path | None) -> Iterator[Path]:
        """Yields the files that a source imports directly."""
        for arguments in imports.path_changes:
            self._add_likely_roots(arguments, self._folder if file is None else file.parent)
        for written in imports.names:
            name = written.lstrip(".")
            if not (level := len(written) - len(name)):
                yield from self.module(name)
            elif file is not None and level <= len(file.parents):
                parts = (name or "__init__").split(".")
                yield from self._files_of(parts, [file.parents[level - 1]])

    def module(self, name: str) -> Iterator[Path]:
        """Yields the files that run when a module is imported: its packages', and its own."""
        parts = name.split(".")
        if parts[0] == "maxwell" or not all(parts):
            return
        yield from self._files_of(parts, self._roots)
        for package, path in self._mapped.items():
            if f"{name}.".startswith(f"{package}."):
                below = parts[package.count(".") + 1 :]
                yield from self._files_of([path.name, *below], [path.parent])

    def _add_likely_roots(self, arguments: str, directory: Path) -> None:
        """Guesses the directory that a program adds to `sys.path`."""
        below = Path(*_LITERAL.findall(arguments))
        bases = [self._folder, directory]
        if "parent" in arguments or arguments.count("dirname") > 1:
            bases.append(directory.parent)
        self._roots += (base / below for base in bases if base / below not in self._roots)

    def _files_of(self, parts: list[str], roots: list[Path]) -> Iterator[Path]:
        """Yields each file once, although most modules are imported many times."""
        directories = tuple(roots)
        for part in parts:
            if (step := (part, directories)) not in self._below:
                file, self._below[step] = _look_up(part, directories)
                yield from [file] if file else ()
            if not (directories := self._below[step]):
                return


class _SiteAdditions(NamedTuple):
    """The directories and packages that editable installs add to an interpreter's search."""

    roots: list[Path]
    mapped: dict[str, Path]
    snapshot: Snapshot


_sites: Final[dict[Path, _SiteAdditions]] = {}


def added_directories(prefix: Path, env: Mapping[str, str]) -> Iterator[Path]:
    """Yields the directories that an installation's `.pth` files add to the search path."""
    for site in _site_directories(prefix, env):
        yield from _site_additions(site).roots


def _site_additions(site: Path) -> _SiteAdditions:
    if (known := _sites.get(site)) and known.snapshot.is_current():
        return known
    started_ns = time.time_ns()
    lists, finders = sorted(site.glob("*.pth")), [*site.glob("__editable__*finder.py")]
    lines = (line.strip() for file in lists for line in read_text(file).splitlines())
    roots = [site / line for line in lines if line.startswith(("/", "."))]
    mapped = {k: Path(v) for file in finders for k, v in _MAPPED.findall(read_text(file))}
    if len(_sites) >= _SITES_CACHED:
        _sites.clear()
    _sites[site] = _SiteAdditions(roots, mapped, Snapshot([site, *lists, *finders], started_ns))
    return _sites[site]


def _look_up(name: str, directories: tuple[Path, ...]) -> tuple[Path | None, tuple[Path, ...]]:
    """Returns the file of one of the user's modules, and the directories of its submodules."""
    ends = (f"{name}/__init__.py", f"{name}.py")
    candidates = (f"{one}/{end}" for one in directories for end in ends)
    if (found := next(filter(os.path.isfile, candidates), None)) is None:  # A namespace?
        return None, tuple(one / name for one in directories if os.path.isdir(f"{one}/{name}"))
    file = Path(found)
    if is_library(file) or _is_filled_by_pip(file.parent.parent):
        return None, ()
    return file, (file.parent,) if file.name == "__init__.py" else ()


@cached_per_file
def _is_filled_by_pip(directory: Path) -> bool:
    return any(directory.glob("*.dist-info/RECORD"))


def _site_directories(prefix: Path | None, env: Mapping[str, str]) -> Iterator[Path]:
    if prefix is None:
        return
    prefixes = [prefix]
    if not os.path.isfile(prefix / "pyvenv.cfg"):
        prefixes += [prefix / "local", Path(env.get("HOME", "/"), ".local")]
    for one in prefixes:
        yield from sorted(one.glob("lib/python3*/*-packages"))
