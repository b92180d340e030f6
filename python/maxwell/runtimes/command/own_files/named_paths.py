"""Finds the paths that a command and its code spell out, without running them.

A path keeps its unknown parts, such as `$1` or `{task.id}`, as they are written.
"""

from __future__ import annotations

import ast
import os
import re
import warnings
from contextlib import suppress
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from maxwell.config.inline_code import other_code_positions, script_positions
from maxwell.config.tasks import VARIABLE_PREFIX
from maxwell.runtimes.command.own_files.built_paths import PathBuilder, is_join
from maxwell.runtimes.command.python_modules import cached_per_file, file_state, read_text
from maxwell.runtimes.command.shell_commands import simple_commands

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

    from maxwell.runtimes.command.shell_commands import SimpleCommand

UNKNOWN: Final = re.compile(r"\$?\{[^{}]*\}|\$\w+|\*")
"""A placeholder, a variable, a field of a format or a wildcard."""
FILE_NAME: Final = re.compile(r"(?<![\w./-])[\w./-]*\w\.[A-Za-z]\w{0,11}\b")
"""A path with an extension, as it may stand in a sentence."""
_BASE: Final = re.compile(r"(\$\{0%/\*\}|\$\w+|\$\{\w+\}|\{[^{}]*\})/")
_KEY_WORD: Final = r"(expected|ground[_-]?truth|answer[_-]?key)s?"
_ANSWER_KEY: Final = re.compile(
    rf"(?<![a-z]){_KEY_WORD}(?![a-z])[^/]*$|(^|[/.])(gold|golden|truth)(\.\w+)?$"
    rf"|(^|/)({_KEY_WORD}|expected_\w+|gold|golden|truth)/[^/]+$",
    re.IGNORECASE,
)
_PATH_LENGTH_MAX: Final = 255
_DEPTH_MAX: Final = 8
"""The limit on scripts within scripts."""
_PREFIX: Final = re.compile(
    r"[A-Za-z_]\w*=.*|if|then|elif|else|while|until|do|!|\{|exec|env", re.DOTALL
)
_TAKES_TEXT: Final = frozenset({"echo", "printf", "expr", "tr", "case", "printenv"})
_TAKES_PATTERN: Final = re.compile(r"[ef]?grep|rg|sed|[gm]?awk|jq")
_FILE_TEST: Final = re.compile(r"-[defrsx]")
_BUILDING_NODES: Final = (ast.BinOp, ast.Call, ast.JoinedStr)
_QUOTED: Final = re.compile(r"""["'`]([^"'`\n]+)["'`]""")


class NamedPaths:
    """The words and strings of a program that may be paths.

    Attributes:
        read: every possible path, except a shell's outputs. Most are only arguments or strings.
        opened: the paths that it certainly uses as files, as in `cat a`, `< a` or `open("a")`.
        written: the paths that it visibly writes, as in `>> a`, `cp b a` or `open("a", "w")`.
        replaced: the written paths whose old contents it discards, as in `> a`.
        copied: those that it copies or moves to, which may be directories.
        modules: the top-level Python modules that it imports.
        programs: the programs that its shell commands start.
        mentioned: the files in all of its text, also in a sentence such as a prompt.
        built: the paths with unknown parts that Python code puts together. These are less certain,
            so they do not decide what a sandbox shows.
        built_written: those that it writes.
    """

    def __init__(self, command: Sequence[str] = (), code: Sequence[Path] = ()) -> None:
        self.read: set[str] = set()
        self.opened: set[str] = set()
        self.written: set[str] = set()
        self.replaced: set[str] = set()
        self.copied: set[str] = set()
        self.modules: set[str] = set()
        self.programs: set[str] = set()
        self.mentioned: set[str] = set()
        self.built: set[str] = set()
        self.built_written: set[str] = set()
        self._command(command, depth=0)
        if code:
            self.include(paths_of_code(code))

    def include(self, other: NamedPaths) -> None:
        self.read |= other.read
        self.opened |= other.opened
        self.written |= other.written
        self.replaced |= other.replaced
        self.copied |= other.copied
        self.modules |= other.modules
        self.programs |= other.programs
        self.mentioned |= other.mentioned
        self.built |= other.built
        self.built_written |= other.built_written

    def add_source(self, file: Path) -> None:
        text = read_text(file)
        first_line = text.partition("\n")[0] if text.startswith("#!") else ""
        if file.suffix == ".py" or "python" in first_line:
            self._python(text)
        elif file.suffix in {".sh", ".bash", ""} and "\0" not in text:
            self._script(text, depth=0)
        else:
            self._add(_QUOTED.findall(text))

    def _add(self, words: Iterable[str]) -> None:
        for word in words:
            self.mentioned.update(FILE_NAME.findall(word))
            if 0 < len(word) <= _PATH_LENGTH_MAX and word.isprintable():
                self.read.add(word)

    def _open(self, words: Iterable[str]) -> None:
        paths = [word for word in words if not word.isdecimal()]  # As in `2>&1`.
        self._add(paths)
        self.opened.update(paths)

    def _script(self, text: str, depth: int) -> None:
        for command in simple_commands(text) if depth < _DEPTH_MAX else ():
            self._simple_command(command, depth + 1)

    def _simple_command(self, command: SimpleCommand, depth: int) -> None:
        self._open(command.inputs)
        self.written.update(command.outputs)
        self.replaced.update(name for name in command.outputs if name not in command.appended)
        for word in command.words:
            if "$(" in word:
                self._script(word.partition("$(")[2], depth)
        self._command(command.words, depth)

    def _command(self, words: Sequence[str], depth: int) -> None:
        while words and _PREFIX.fullmatch(words[0]):
            self._add(words[0].split("=", 1)[1:])
            words = words[1:]
        if not words:
            return
        self.programs.add(words[0])
        self._add(words[:1] if "/" in words[0] else ())
        self.mentioned.update(FILE_NAME.findall(" ".join(words)))
        scripts, code = script_positions(words), other_code_positions(words)
        for index in scripts:
            self._script(words[index], depth)
        for index in code:
            self._python(words[index])
        name = os.path.basename(words[0])
        arguments = [word for n, word in enumerate(words) if n and n not in scripts | code]
        operands = [word.partition("=")[2] if word[:1] == "-" else word for word in arguments]
        operands = [word.partition("::")[0] for word in operands if word]
        if name in {"test", "[", "[["}:
            self._open(b for a, b in pairwise(words) if _FILE_TEST.fullmatch(a))
        elif name in {"tee", "touch", "mkdir"}:
            self.written.update(operands)
            self.replaced.update(operands if name == "tee" and "-a" not in words else ())
        elif name in {"cp", "mv"}:
            self._add(operands[:-1])
            self.written.update(operands[-1:])
            self.copied.update(operands[-1:])
        elif _TAKES_PATTERN.fullmatch(name):
            has_pattern_file = any(re.fullmatch(r"-\w*f", word) for word in arguments)
            has_values = any(re.fullmatch(r"-\w*[emvABC]|--arg\w*", word) for word in arguments)
            add = self._add if has_values else self._open  # An operand may be an option's value.
            add(operands if has_pattern_file else operands[1:])  # Else the first is the pattern.
        elif name in {"cat", "cmp", "diff"}:
            self._open(operands)
        elif name not in _TAKES_TEXT:
            self._add(operands)

    def _python(self, source: str) -> None:
        with suppress(SyntaxError, ValueError, RecursionError, MemoryError):
            with warnings.catch_warnings(action="ignore"):
                tree = ast.parse(source)
            self._python_tree(tree)
            return
        self._add(_QUOTED.findall(source))  # It may be for a newer version.

    def _python_tree(self, tree: ast.AST) -> None:
        pending = [tree]
        visited: list[ast.AST] = []
        while pending:
            visited.append(node := pending.pop())
            match node:
                case ast.Expr(value=ast.Constant()):  # A docstring.
                    continue
                case ast.Constant(value=str()) | ast.JoinedStr():
                    self._add([_string(node)])
                    fields = node.values if isinstance(node, ast.JoinedStr) else []
                    pending += (one for one in fields if isinstance(one, ast.FormattedValue))
                    continue
                case ast.Import(names=names):
                    self.modules.update(one.name.partition(".")[0] for one in names)
                case ast.ImportFrom(module=str(name), level=0):
                    self.modules.add(name.partition(".")[0])
                case ast.Call() if target := _string(_written_by(node)):
                    self.written.add(target)
                    self.replaced.update([target] if _written_by(node, modes="w") else ())
                case (
                    ast.Call(func=ast.Name(id="open"), args=[path, *_])
                    | ast.Call(func=ast.Attribute(value=path, attr="read_text" | "read_bytes"))
                ):
                    self.opened.update(filter(None, [_string(path)]))
                case _:
                    pass
            pending += ast.iter_child_nodes(node)
        self._add_built(visited)

    def _add_built(self, nodes: Sequence[ast.AST]) -> None:
        builder = PathBuilder(node for node in nodes if isinstance(node, ast.Assign))
        for node in nodes:
            if isinstance(node, ast.Call) and (target := _written_by(node)):
                self.built_written.update(filter(None, [builder.path(target)]))
            elif isinstance(node, _BUILDING_NODES) and is_join(node):
                self.built.update(filter(None, [builder.path(node)]))


def paths_of_code(code: Sequence[Path]) -> NamedPaths:
    """Returns the same object until one of the files changes. The caller must not alter it."""
    return _paths_of_files(tuple(code), tuple(map(file_state, code)))


@lru_cache(maxsize=32)
def _paths_of_files(code: tuple[Path, ...], _states: object) -> NamedPaths:
    paths = NamedPaths()
    for file in code:
        paths.include(_paths_of_file(file))
    return paths


@cached_per_file
def _paths_of_file(file: Path) -> NamedPaths:
    paths = NamedPaths()
    paths.add_source(file)
    return paths


def shape(path: str) -> str:
    """Returns a path in which every unknown part is `*`.

    >>> shape("./$2.txt"), shape("{id}.txt")
    ('*.txt', '*.txt')
    """
    return os.path.normpath(UNKNOWN.sub("*", path))


def without_base(path: str) -> str:
    """Drops a leading variable, which usually holds the script's directory, but not a column."""
    found = _BASE.match(path)
    return path[found.end() :] if found and VARIABLE_PREFIX not in found[1] else path


def is_answer_key(path: str) -> bool:
    """Returns whether the name of a file or of its directory says that it has right answers."""
    return _ANSWER_KEY.search(path) is not None


def _string(node: ast.AST | None) -> str:
    """Returns the text of a string, or of `Path(STRING)`; empty for anything else."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(map(_string, parts))
        case ast.FormattedValue(value=value):
            return "{" + re.sub(r"[{}/]", "", ast.unparse(value)) + "}"
        case ast.Call(func=ast.Name(id="Path") | ast.Attribute(attr="Path"), args=[path]):
            return _string(path)
        case _:
            return ""


def _written_by(call: ast.Call, modes: str = "wax") -> ast.expr | None:
    """Returns the path that a call writes, as `open` does with one of `modes`."""
    match call:
        case ast.Call(func=ast.Name(id="open"), args=[path, mode, *_]):
            return path if re.search(f"[{modes}]", _string(mode)) else None
        case ast.Call(func=ast.Attribute(value=path, attr="write_text" | "write_bytes")):
            return path
        case _:
            return None
