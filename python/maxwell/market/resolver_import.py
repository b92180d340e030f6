"""Imports a sponsor's Python function from a `python:module:function` reference.

A module in the fleet file's directory takes precedence over any other of the same name, and can
import its siblings while it loads. Other modules are imported normally.
"""

from __future__ import annotations

import hashlib
import importlib
import importlib.util
import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING, cast

from maxwell.config.result_verifier_options import split_reference
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Generator
    from pathlib import Path
    from types import ModuleType


def import_function(reference: str, *, what: str, base_dir: Path | None) -> Callable[[str], object]:
    """Imports the function that `python:module:function` names.

    Raises:
        ConfigError: MX1012 when the module cannot be imported or has no such function.
    """
    module_name, function_name = split_reference(reference, what=what)
    try:
        module = _import(module_name, base_dir)
    except Exception as error:
        # Importing runs the sponsor's code, which may raise anything.
        raise ConfigError(
            f"{what}: failed to import {module_name!r}: {type(error).__name__}: {error}",
            code="MX1012",
            hint=f"put {module_name}.py beside the fleet file, or install its package",
        ) from error
    function = getattr(module, function_name, None)
    if not callable(function):
        raise ConfigError(
            f"{what}: {module_name!r} has no function {function_name!r}",
            code="MX1012",
            hint="define a function that takes a line of text and returns True, False or bits",
        )
    return cast("Callable[[str], object]", function)


def _import(name: str, base_dir: Path | None) -> ModuleType:
    if base_dir is None:
        return importlib.import_module(name)
    stem = base_dir.joinpath(*name.split("."))
    with _on_sys_path(base_dir):
        for file in (stem.with_name(stem.name + ".py"), stem / "__init__.py"):
            if file.is_file():
                return _load(file, name)
        return importlib.import_module(name)


def _load(file: Path, name: str) -> ModuleType:
    """Imports a file under a unique name, so that modules of different fleets cannot collide."""
    digest = hashlib.sha256(str(file.resolve()).encode()).hexdigest()[:12]
    unique_name = f"maxwell_resolver_{digest}_{name.replace('.', '_')}"
    spec = importlib.util.spec_from_file_location(unique_name, file)
    if spec is None or spec.loader is None:
        raise ImportError(f"not a Python module: {file}")
    module = importlib.util.module_from_spec(spec)
    sys.modules[unique_name] = module
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[unique_name]
        raise
    return module


@contextmanager
def _on_sys_path(directory: Path) -> Generator[None]:
    entry = str(directory)
    sys.path.insert(0, entry)
    try:
        yield
    finally:
        sys.path.remove(entry)
