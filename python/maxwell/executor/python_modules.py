"""Finds the user's own modules that a Python program imports, without running any of it.

The program may be for another version of Python, so its text is searched instead of compiled.
"""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

_TEXT_BYTES_MAX: Final = 1 << 20
_LIBRARY_DIRECTORIES: Final = frozenset({"site-packages", "dist-packages", "node_modules"})
_NOT_CODE: Final = re.compile(
    r"""(?P<long>\"\"\"|''').*?(?:(?P=long)|\Z)|\#[^\n]*|\\\n"""
    r"""|(?P<short>(?P<quote>["'])(?:\\.|(?!(?P=quote))[^\\\n])*+(?P=quote)?)""",
    re.DOTALL,
)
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


def read_text(path: Path) -> str:
    """Returns the start of a regular file, or else nothing. A job may have left a FIFO there."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY), "rb") as file:
            is_regular = stat.S_ISREG(os.fstat(file.fileno()).st_mode)
            data = file.read(_TEXT_BYTES_MAX) if is_regular else b""
    except (OSError, ValueError):
        return ""
    return data.decode("utf-8-sig", errors="replace")


def is_library(path: Path) -> bool:
    """Returns whether a path is part of an installed package."""
    return not _LIBRARY_DIRECTORIES.isdisjoint(path.parts)


class ModuleSearch:
    """The places in which one interpreter finds the user's modules.

    Args:
        roots: the directories that come first, such as that of the script.
        prefix: the interpreter's installation or virtual environment, for editable installs.
        folder: the working directory.
        env: the variables.
    """

    def __init__(
        self, roots: Iterable[Path], prefix: Path | None, folder: Path, env: Mapping[str, str]
    ) -> None:
        listed = env["PYTHONPATH"].split(":") if env.get("PYTHONPATH") else []
        self._folder = folder
        self._roots = [*roots, *(Path(os.path.normpath(folder / entry)) for entry in listed)]
        self._mapped: dict[str, Path] = {}
        for site in _site_directories(prefix, env):
            for file in sorted(site.glob("*.pth")):
                lines = (line.strip() for line in read_text(file).splitlines())
                self._roots += (site / line for line in lines if line.startswith(("/", ".")))
            for file in site.glob("__editable__*finder.py"):
                self._mapped |= {k: Path(v) for k, v in _MAPPED.findall(read_text(file))}

    def imported_by(self, source: str, file: Path | None) -> Iterator[Path]:
        """Yields the files that a source imports directly, also within its functions."""
        code = _NOT_CODE.sub(lambda found: found["short"] or " ", source)
        for arguments in _PATH_CHANGE.findall(code):
            self._add_likely_roots(arguments, self._folder if file is None else file.parent)
        for found in _IMPORT.finditer(code):
            parts = (found["named"] or found["names"]).lstrip("(").split(",")
            names = [part.split()[0] for part in parts if part.strip()]
            if (base := found["base"]) is None:
                yield from (path for name in names for path in self.module(name))
                continue
            name = base.lstrip(".")
            members = [name, *(f"{name}.{member}".lstrip(".") for member in names)]
            if not (level := len(base) - len(name)):
                yield from (path for member in members for path in self.module(member))
            elif file is not None and level <= len(file.parents):
                for member in members:
                    yield from _files_of(
                        (member or "__init__").split("."), [file.parents[level - 1]]
                    )

    def module(self, name: str) -> Iterator[Path]:
        """Yields the files that run when a module is imported: its packages', and its own."""
        parts = name.split(".")
        if parts[0] == "maxwell" or not all(parts):
            return
        yield from _files_of(parts, self._roots)
        for package, path in self._mapped.items():
            if f"{name}.".startswith(f"{package}."):
                yield from _files_of([path.name, *parts[package.count(".") + 1 :]], [path.parent])

    def _add_likely_roots(self, arguments: str, directory: Path) -> None:
        """Guesses the directory that a program adds to `sys.path`."""
        below = Path(*_LITERAL.findall(arguments))
        bases = [self._folder, directory]
        if "parent" in arguments or arguments.count("dirname") > 1:
            bases.append(directory.parent)
        self._roots += (base / below for base in bases if base / below not in self._roots)


def _files_of(parts: list[str], directories: list[Path]) -> Iterator[Path]:
    for part in parts:
        candidates = (
            file for one in directories for file in (one / part / "__init__.py", one / f"{part}.py")
        )
        if (file := next(filter(os.path.isfile, candidates), None)) is None:  # A namespace?
            directories = [one / part for one in directories if os.path.isdir(one / part)]
            continue
        if is_library(file) or _is_filled_by_pip(file.parent.parent):
            return
        yield file
        directories = [file.parent] if file.name == "__init__.py" else []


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
