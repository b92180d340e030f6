"""Lists a function's references to the files that it reads, such as `.env` or a prompt."""

from __future__ import annotations

import dis
import os
import re
from pathlib import Path, PurePath
from types import CodeType
from typing import TYPE_CHECKING, Final, cast

from maxwell.batch.functions.own_modules import is_library_path
from maxwell.batch.functions.pickling import variables_of
from maxwell.records.function_command import FunctionSources
from maxwell.runtimes.command.own_files.named_paths import UNKNOWN, paths_of_code
from maxwell.runtimes.command.own_files.ownership import TEST_RUNNER

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from types import FunctionType

    from maxwell.batch.functions.own_modules import SavedModule

_PATH: Final = re.compile(r"[\w ./-]{1,255}")
_COMMAND_WORDS_MAX: Final = 16


def sources_of(
    functions: Sequence[FunctionType], modules: Iterable[SavedModule], libraries: Iterable[str]
) -> FunctionSources:
    """Of a script, only the pickled `functions` count, because no job runs the rest of it."""
    module_files = [Path(module.path) for module in modules if module.path]
    named = paths_of_code(module_files)
    values = [value for function in functions for value in _values(function)]
    strings = (named.read - named.written).union(_strings(values))
    # A command line is no path, and a variable's list may be data.
    lists = (cast("Sequence[object]", one) for one in values if type(one) in (list, tuple))
    words = _strings(word for one in lists for word in one[:_COMMAND_WORDS_MAX])
    runners = TEST_RUNNER.findall(" ".join([*strings, *words]))
    scripts = {os.path.abspath(function.__code__.co_filename) for function in functions}
    files = {*map(str, module_files), *filter(os.path.isfile, scripts)}
    own = sorted(file for file in files if file.isprintable() and not is_library_path(file))
    strings |= {*_formatted([Path(file) for file in own if file in scripts], strings)}
    paths = (one for one in strings if _PATH.fullmatch(UNKNOWN.sub("_", one)))
    return FunctionSources(
        files=own,
        libraries=sorted({name.partition(".")[0] for name in libraries}),
        strings=sorted({*paths, *runners}),
    )


def _formatted(scripts: Sequence[Path], constants: set[str]) -> Iterator[str]:
    """Yields the f-strings of the functions, whose compiled code has only their fixed parts."""
    for text in paths_of_code(scripts).read:
        if (parts := {*UNKNOWN.split(text)} - {""}) and parts <= constants:
            yield text


def _values(function: FunctionType) -> list[object]:
    """Returns a function's constants, defaults and pickled variables."""
    names = {*function.__code__.co_freevars}
    values: list[object] = [function.__code__, *(function.__defaults__ or ())]
    for value in values:
        if isinstance(value, CodeType):
            loads = (one for one in dis.get_instructions(value) if one.opname == "LOAD_GLOBAL")
            names.update(one.argval for one in loads)
            values += value.co_consts
        elif type(value) is tuple:  # A list of constants is compiled to one.
            values += cast("tuple[object, ...]", value)
    return values + [value for name, value in variables_of(function) if name in names]


def _strings(values: Iterable[object]) -> Iterator[str]:
    return (str(value) for value in values if issubclass(type(value), str | PurePath))
