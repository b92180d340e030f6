"""Finds the user's own code that a command names, as far as that can be seen without running it.

That is its script or program, what a shell script runs in turn, and the modules that Python
or JavaScript imports. Installed programs and packages are left out, and so are the other arguments,
which are data or work.

`_Search.command` removes wrappers such as `timeout 5`, and chooses a method by the program's name.
A method that finds another command calls it again: `sh run.sh` adds run.sh, whose line
`uv run main.py` adds main.py and its imports. A `prefix` is the directory above Python's `bin`.
"""

from __future__ import annotations

import fnmatch
import os
import re
import time
import tomllib
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.inline_code import PYTHON, is_interpreter, is_shell
from maxwell.runtimes.command.confine.interpreter import program_path
from maxwell.runtimes.command.javascript_modules import JAVASCRIPT_SUFFIXES, imported_files
from maxwell.runtimes.command.python_modules import (
    ModuleSearch,
    Snapshot,
    imports_of,
    imports_of_file,
    is_library,
    read_text,
)
from maxwell.runtimes.command.shell_commands import simple_commands
from maxwell.util.path_text import as_path

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Mapping, Sequence

FILES_MAX: Final = 2_000
"""The search ends here, so that checking the files before each job takes a few milliseconds."""
_TEST_DIRECTORIES_MAX: Final = 200
"""An argument of `pytest` may be any directory, such as the root."""
_HEAD_BYTES: Final = 5
"""Holds a byte order mark and `#!`."""
_DEPTH_MAX: Final = 16
"""The limit on commands that start each other."""
_TAKES_PROGRAM_FILE: Final = re.compile(r"[gm]?awk|sed|jq")
_WRAPPER: Final = re.compile(
    r"env|exec|command|time|timeout|nice|nohup|setsid|stdbuf|xargs|npx"
    r"|if|then|elif|else|while|until|do|!|\{|export"
)
_WRAPPER_OPTION: Final = re.compile(r"-.*|[\d.]+[smhd]?|KILL|TERM|INT|\{\}", re.DOTALL)
_ASSIGNMENT: Final = re.compile(r"([A-Za-z_]\w*)=(.*)", re.DOTALL)
_VARIABLE: Final = re.compile(r"\$(?:(\w+)|\{(\w+)\})")
_OWN_DIRECTORY: Final = re.compile(r"""\$\(dirname [^()\n]{1,40}\)|\$\{0%/\*\}""")
_RUN_OPTIONS_WITH_VALUE: Final = re.compile(
    r"-[pPwfiC]|--(with(-editable|-requirements)?|python|project|directory|package|env-file|extra"
    r"|(no-|only-)?group|(default-)?index|(extra-)?index-url|find-links|(cache-dir|config-file))"
)
_SYSTEM_PREFIXES: Final = frozenset(map(Path, ("/", "/usr", "/usr/local")))
_SEARCHES_CACHED: Final = 32
_searches: Final[dict[Hashable, tuple[Snapshot, dict[Path, None]]]] = {}
"""The results of searches for imports, which each task of a batch would repeat."""


class _Place(NamedTuple):
    """Where a command runs. `project` is that of an enclosing `uv run`."""

    folder: Path
    env: Mapping[str, str]
    project: Path | None = None
    depth: int = 0

    def path(self, word: str) -> Path:
        return as_path(os.path.normpath(os.path.join(self.folder, word)))


def named_code(words: Sequence[str], folder: Path, env: Mapping[str, str]) -> list[Path]:
    """Returns the absolute paths of the files, with the command's own script first.

    Args:
        words: the command. For a judge, it is `sh -c JUDGE`.
        folder: its working directory, which need not exist.
    """
    search = _Search()
    with suppress(OSError, ValueError):  # A word can be an impossible path. The job reports that.
        search.command(words, _Place(folder, env))
    return list(search.files)


class _Search:
    def __init__(self) -> None:
        self.files: dict[Path, None] = {}
        self._written: set[Path] = set()
        """The files that a script has written so far. They are not code, even if it runs them."""

    def _add(self, path: Path) -> bool:
        """Adds a path if it is a new file of the user's own code, and returns whether it was."""
        path = as_path(os.path.normpath(path))
        if path in self.files or path in self._written or len(self.files) >= FILES_MAX:
            return False
        if is_library(path) or str(path).startswith(("/dev/std", "/dev/fd/", "/proc/")):
            return False
        if is_file := os.path.isfile(path):
            self.files[path] = None
        return is_file

    def command(self, words: Sequence[str], place: _Place) -> None:
        words, env = _unwrapped(words, place.env)
        if not words or place.depth > _DEPTH_MAX:
            return
        place = place._replace(env=env, depth=place.depth + 1)
        name, arguments = os.path.basename(words[0]), words[1:]
        if is_shell(name) or name in {"source", "."}:
            self._shell(arguments, place)
        elif PYTHON.fullmatch(name):
            self._python(arguments, _prefix(words[0], place), place)
        elif name == "pytest":
            self._tests(arguments, place)
        elif name in {"uv", "poetry", "pdm", "pipenv"} and "run" in arguments:
            self._project_command(arguments, place)
        elif is_interpreter(name):
            scripts = (place.path(word) for word in arguments if word != "run" and word[:1] != "-")
            if not {"-e", "-p", "--eval"} & {*arguments[:1]} and (script := next(scripts, None)):
                self._interpreted(script)
        elif _TAKES_PROGRAM_FILE.fullmatch(name):
            if "-f" in arguments[:-1]:
                self._add(place.path(arguments[arguments.index("-f") + 1]))
        else:
            self._program(words[0], place)

    def _program(self, word: str, place: _Place) -> None:
        if module := _entry_point(place.project, word):
            search = _module_search([], _prefix("python", place), place)
            self._modules(search.module(module), search)
            return
        if (path := _which(word, place)) is None:
            return
        text = read_text(path) if read_text(path, _HEAD_BYTES).startswith("#!") else ""
        shebang = text[2:].partition("\n")[0]
        interpreter, _ = _unwrapped(shebang.split(), {})
        if (interpreter or "/" in word) and not _is_installed(path):
            if interpreter:
                self.command([*interpreter, str(path)], place)
            self._add(path)
        elif "import" in text and interpreter:  # It may be the console script of an editable.
            search = ModuleSearch([], path.parent.parent, place.folder, place.env)
            self._modules(search.imported_by(imports_of(text), None), search)

    def _interpreted(self, script: Path) -> None:
        pending = [script]
        for file in pending:
            if self._add(file) and file.suffix in JAVASCRIPT_SUFFIXES:
                pending += imported_files(file)

    def _shell(self, arguments: Sequence[str], place: _Place) -> None:
        is_text = False  # After `-c`, the first operand is the script itself, and not its path.
        for previous, word in zip(["", *arguments], arguments, strict=False):
            if word.startswith(("-", "+")) or re.fullmatch(r"[-+]\w*o", previous):
                is_text |= bool(re.fullmatch(r"-\w*c\w*", word))
                continue
            if is_text:
                self._script(word, place, place.folder)
            elif self._add(script := place.path(word)):
                self._script(read_text(script), place, script.parent)
            return

    def _script(self, text: str, place: _Place, home: Path) -> None:
        """Searches a shell script in `home`. `$(dirname $0)` becomes `${0}`, and then `home`."""
        place = place._replace(depth=place.depth + 1)
        for unexpanded, _, outputs, _ in simple_commands(_OWN_DIRECTORY.sub("${0}", text)):
            for word in unexpanded:
                if "$(" in word and place.depth <= _DEPTH_MAX:
                    self._script(word.partition("$(")[2], place, home)
            known = {**place.env, "PWD": str(place.folder), "0": str(home)}
            words = [_expanded(word, known) for word in unexpanded]
            rest, env = _unwrapped(words, place.env)
            copies = rest[-1:] if rest and rest[0] in {"tee", "cp", "mv"} else ()
            self._written.update(place.path(_expanded(one, known)) for one in (*outputs, *copies))
            if not rest:  # Only assignments, which later commands see if their values are known.
                place = place._replace(env={k: v for k, v in env.items() if "$" not in v})
            elif rest[0] == "cd":
                place = place._replace(folder=place.path(rest[-1]))
            elif rest[0] in {".", "source"} and rest[-1].endswith("bin/activate"):
                place = _activated(place, place.path(rest[-1]).parent.parent)
            elif not (rest[0] in {".", "source"} and rest[-1].endswith("env")):  # It has secrets.
                self.command(words, place)

    def _python(self, arguments: Sequence[str], prefix: Path | None, place: _Place) -> None:
        words = iter(arguments)
        for word in words:
            if word in {"-W", "-X"}:
                next(words, "")
            elif option := re.fullmatch(r"-[bBdEiIOPqsSuv]*([cm])(.*)", word, re.DOTALL):
                value = option[2] or next(words, "")
                search = _module_search([place.folder], prefix, place)
                if option[1] == "c":
                    self._modules(search.imported_by(imports_of(value), None), search)
                elif value in {"pytest", "unittest"}:
                    self._tests(list(words), place)
                else:
                    self._modules(search.module(f"{value}.__main__"), search)
                return
            elif word == "-":
                return
            elif not word.startswith("-"):
                script = place.path(word)
                script = script / "__main__.py" if os.path.isdir(script) else script
                search = _module_search([Path(os.path.realpath(script)).parent], prefix, place)
                self._modules([script], search)
                return

    def _modules(self, first: Iterable[Path], search: ModuleSearch) -> None:
        started_ns, pending = time.time_ns(), list(first)
        key = tuple(pending), search.state(), tuple(self.files), frozenset(self._written)
        if (known := _searches.get(key)) and known[0].is_current():
            self.files |= known[1]
            return
        for file in pending:
            if self._add(file):
                pending += search.imported_by(imports_of_file(file), file)
        if len(_searches) >= _SEARCHES_CACHED:
            _searches.clear()
        _searches[key] = Snapshot({*pending, *search.directories()}, started_ns), self.files.copy()

    def _tests(self, arguments: Sequence[str], place: _Place) -> None:
        """Adds the named tests, but not the code under test, which is in the working directory."""
        for word in arguments:
            path = place.path(word.partition("::")[0])
            if word.startswith("-") or not word:
                continue
            tests = [path] if path.suffix == ".py" else []
            for directory, below, names in islice(os.walk(path), _TEST_DIRECTORIES_MAX):
                below[:] = sorted(one for one in below if not one.startswith((".", "__")))
                test_names = sorted(fnmatch.filter(names, "test_*.py"))
                tests += (Path(directory, one) for one in test_names)
            for test in (one for file in tests for one in (file, file.with_name("conftest.py"))):
                if test.parent == place.folder:
                    self._add(test)
                else:
                    search = ModuleSearch([test.parent], None, place.folder, {})
                    self._modules([test], search)

    def _project_command(self, arguments: Sequence[str], place: _Place) -> None:
        """Searches `uv run` or the like, whose environment need not exist yet."""
        words, options = list(arguments), dict[str, str]()
        words.remove("run")
        while words and words[0].startswith("-") and words[0] not in {"-m", "--module"}:
            option, _, value = words.pop(0).partition("=")
            if words and not value and _RUN_OPTIONS_WITH_VALUE.fullmatch(option):
                value = words.pop(0)
            options[option] = value
        place = place._replace(folder=place.path(options.get("--directory", ".")))
        start = place.path(options.get("--project", "."))
        ancestors = (start, *start.parents)
        projects = [one for one in ancestors if os.path.isfile(one / "pyproject.toml")]
        if projects and "--no-project" not in options:
            name = place.env.get("UV_PROJECT_ENVIRONMENT", ".venv")
            venvs = (one / name for one in projects if os.path.isdir(one / name))
            place = _activated(place, next(venvs, projects[0] / name))._replace(project=projects[0])
        if words and words[0] in {"-m", "--module"}:
            words = ["python", "-m", *words[1:]]
        elif words and (words[0].endswith(".py") or options.keys() & {"-s", "--script"}):
            words.insert(0, "python")
        self.command(words, place)


def _unwrapped(
    words: Sequence[str], env: Mapping[str, str]
) -> tuple[Sequence[str], Mapping[str, str]]:
    """Removes assignments and the likes of `timeout 5` from the start of a command."""
    is_wrapped = False
    for index, word in enumerate(words):
        if assignment := _ASSIGNMENT.fullmatch(word):
            env = {**env, assignment[1]: assignment[2]}
        elif _WRAPPER.fullmatch(os.path.basename(word)):
            is_wrapped = True
        elif not (is_wrapped and (_WRAPPER_OPTION.fullmatch(word) or words[index - 1] == "-u")):
            return words[index:], env
    return [], env


def _expanded(word: str, variables: Mapping[str, str]) -> str:
    """Replaces variables. An unknown one that starts a path is usually the script's directory."""

    def value_of(found: re.Match[str]) -> str:
        starts_path = found.start() == 0 and word.startswith("/", found.end())
        value = variables.get(found[1] or found[2], variables["0"] if starts_path else found[0])
        return value[:4096]  # Assignments could otherwise double it again and again.

    return _VARIABLE.sub(value_of, re.sub(r"^~/", "$HOME/", word))


def _activated(place: _Place, venv: Path) -> _Place:
    path = place.env.get("PATH", os.defpath)
    return place._replace(env={**place.env, "PATH": f"{venv}/bin:{path}"})


def _which(word: str, place: _Place) -> Path | None:
    with suppress(OSError, ValueError):
        if program := program_path(word, place.env, place.folder):
            return as_path(os.path.normpath(program))
    return None


def _prefix(program: str, place: _Place) -> Path | None:
    path = _which(program, place)
    return path and path.parent.parent


def _is_installed(program: Path) -> bool:
    if is_library(Path(os.path.realpath(program))):
        return True
    prefix = program.parent.parent
    if program.parent.name not in {"bin", "sbin"}:
        return False
    is_python = os.path.isfile(prefix / "pyvenv.cfg") or any(prefix.glob("lib/python3*"))
    return prefix in _SYSTEM_PREFIXES or is_python or os.path.isdir(prefix / "conda-meta")


def _module_search(roots: list[Path], prefix: Path | None, place: _Place) -> ModuleSearch:
    if place.project is not None:
        roots = [*roots, place.project / "src", place.project]
    return ModuleSearch(roots, prefix, place.folder, place.env)


def _entry_point(project: Path | None, name: str) -> str:
    """Returns the module of one of a project's console scripts; empty for another name."""
    if project is not None:
        with suppress(tomllib.TOMLDecodeError, RecursionError, LookupError, TypeError):
            scripts = tomllib.loads(read_text(project / "pyproject.toml"))["project"]["scripts"]
            return str(scripts[name]).partition(":")[0].strip()
    return ""
