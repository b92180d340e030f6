"""Builds the files with which a job calls one function."""

from __future__ import annotations

import dis
import functools
import hashlib
import inspect
import itertools
import json
import os
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.batch.functions import runner
from maxwell.batch.functions.module_changes import ModuleChanges
from maxwell.batch.functions.own_modules import SavedModule, is_library_path, own_modules
from maxwell.batch.functions.pickling import FunctionPickler
from maxwell.batch.functions.process_settings import advance, setting_calls
from maxwell.batch.functions.sources import sources_of
from maxwell.config.tasks import VARIABLE_PREFIX
from maxwell.errors import ConfigError
from maxwell.records.function_command import RUNNER_FILE, SOURCES_FILE

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell.batch.functions.columns import Column

_NAME_LENGTH_MAX: Final = 100
_STARTER: Final = b"""\
import os, sys
sys.path.insert(0, os.path.dirname(__file__))  # PYTHONSAFEPATH leaves it out.
from maxwell_runner import main
if __name__ == "__main__":  # The workers of multiprocessing import this file.
    sys.exit(main())
"""
"""Python loads an imported module from its bytecode, but would compile a script in every job."""


class Role(NamedTuple):
    """How a job uses a function."""

    columns: list[Column]
    is_judge: bool = False
    judges_function: bool = False
    """Whether it is a judge whose answers come from a function, and not from a command."""
    is_confined: bool = False


class Package(NamedTuple):
    """A function's files by their names, and the digest of all of them."""

    name: str
    sha256: str
    files: dict[str, bytes]


def package_of(function: Callable[..., object], role: Role, environ: Mapping[str, str]) -> Package:
    """Returns a function's package, or raises `ConfigError` (MX1006) if no job could call it."""
    name = function_name(function)
    subject = f"{'judge' if role.is_judge else 'command'}: the function {name}"
    _check_signature(function, subject, ("row", "answer") if role.is_judge else ("row",))
    if role.is_judge and _returns_only_none(function):
        hint = "return True for a right answer, and False for a wrong one"
        raise ConfigError(f"{subject} returns nothing", code="MX1006", hint=hint)
    data, pickler, modules, libraries = _pickled(function, subject, environ)
    path = [os.path.abspath(entry) for entry in map(str, sys.path)]
    # A confined job could plant a module in the user's directory for its judge to import.
    reads_own_files = not (role.is_judge and role.is_confined)
    settings = {
        "python": "{}.{}".format(*sys.version_info),
        "is_judge": role.is_judge,
        "judges_function": role.judges_function,
        "hides_columns": role.is_confined and not _mentions_variables(data, modules),
        "columns": msgspec.to_builtins(role.columns),
        "buffers": pickler.spans,
        "path": [entry for entry in path if reads_own_files or is_library_path(entry)],
        "reads_own_files": reads_own_files,
        "modules": {name: msgspec.structs.asdict(module) for name, module in modules.items()},
    }
    files = {
        RUNNER_FILE: _STARTER,
        "maxwell_runner.py": Path(runner.__file__).read_bytes(),
        runner.SETTINGS_FILE: json.dumps(settings).encode(),
        runner.PICKLE_FILE: data,
        SOURCES_FILE: msgspec.json.encode(
            sources_of(pickler.functions, modules.values(), libraries)
        ),
    }
    if pickler.spans:
        files[runner.BUFFERS_FILE] = bytes(pickler.buffers)
    digests = b"".join(hashlib.sha256(content).digest() for content in files.values())
    return Package(name, hashlib.sha256(digests).hexdigest(), files)


def _mentions_variables(data: bytes, modules: Mapping[str, SavedModule]) -> bool:
    sources = (module.source for module in modules.values())
    return VARIABLE_PREFIX.encode() in data or any(VARIABLE_PREFIX in text for text in sources)


def _pickled(
    function: Callable[..., object], subject: str, environ: Mapping[str, str]
) -> tuple[bytes, FunctionPickler, dict[str, SavedModule], set[str]]:
    """Returns `runner.PICKLE_FILE`, its pickler, and the modules and libraries that it needs."""
    trial = FunctionPickler(subject, environ, {})
    trial.add(function)
    names = trial.module_names
    while True:  # A changed value can lead to further modules.
        modules, libraries = own_modules(names)
        changes = ModuleChanges(modules, libraries, subject, environ)
        if changes.module_names <= {*names, *modules}:
            break
        names |= changes.module_names
    pickler = FunctionPickler(subject, environ, changes.replaced_functions)
    pickler.add(function)
    for module in modules.values():
        pickler.check_keys(module.source.encode(errors="surrogatepass"), f", in {module.path}")
    state = changes.imports, [*map(tuple, changes.changes)], setting_calls(libraries)
    data = pickler.add(state)
    advance(pickler.generators)
    return data, pickler, modules, libraries


def function_name(function: object) -> str:
    """Returns a name without characters that mean something in a command, such as braces.

    >>> function_name(functools.partial(json.dumps)), function_name(lambda: 0)
    ('dumps', 'lambda')
    """
    while isinstance(function, functools.partial):
        function = function.func
    name = str(getattr(function, "__name__", function.__class__.__name__))
    return re.sub(r"\W", "", name)[:_NAME_LENGTH_MAX] or "function"


def _returns_only_none(function: object) -> bool:
    """Recognizes a forgotten `return`, which would reject every answer."""
    if not inspect.isfunction(function):
        return False
    returns_none: list[bool] = []
    for before, one in itertools.pairwise(dis.get_instructions(function)):
        if one.opname == "RETURN_VALUE":
            is_constant = before.opname in ("LOAD_CONST", "LOAD_COMMON_CONSTANT")
            returns_none.append(is_constant and before.argval is None and not one.is_jump_target)
    return bool(returns_none) and all(returns_none)


def _check_signature(
    function: Callable[..., object], subject: str, parameters: tuple[str, ...]
) -> None:
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigError(f"{subject} must return its result, not yield it", code="MX1006")
    try:
        signature = inspect.signature(function, follow_wrapped=False)
    except TypeError, ValueError:  # Native functions need not have one.
        return
    try:
        signature.bind(*parameters)
    except TypeError as error:
        raise ConfigError(
            f"{subject} cannot be called with the {' and the '.join(parameters)}: {error}",
            code="MX1006",
            hint=f"give it the parameters ({', '.join(parameters)}); the row is a dict",
        ) from None
