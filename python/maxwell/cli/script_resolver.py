"""Resolves the script, interpreter and Wasm sandbox for `maxwell run SCRIPT.py`."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.errors import ConfigError, ModuleError, near_miss

if TYPE_CHECKING:
    from collections.abc import Mapping

VM_PYTHON: Final = "python3"
"""The interpreter of a script in a VM, which is looked up in the image."""
_MODULE: Final = "fleet/cpython/python3.11.wasm"
_LIBRARY: Final = "fleet/cpython/lib/python311.zip"
"""Standard library path within the cache, shared with the example fleet."""
_HOME: Final = "/usr/python"
"""PYTHONHOME in the guest, chosen to avoid the script's own files."""


def find_script(name: str, *, is_relative: bool = False) -> str:
    """Validates a script path and returns it as an interpreter argument.

    With `is_relative`, the result is also valid in a copy of the working directory.

    Raises:
        ConfigError: MX1060 if it is outside the working directory, and so hidden by the sandbox.
        ModuleError: MX1105 if the file does not exist.
    """
    real = Path(os.path.realpath(_existing(name)))
    if Path(os.path.realpath(Path.cwd())) not in real.parents:
        raise ConfigError(
            f"cannot run {name} in the sandbox: the script is outside the working directory",
            code="MX1060",
            hint=f"run `cd {shlex.quote(str(real.parent))} && maxwell run "
            f"{shlex.quote(real.name)}`",
        )
    return _argument(os.path.relpath(real) if is_relative else name)


def find_python(environ: Mapping[str, str]) -> Path:
    """Returns the active virtual environment's Python, else the one on PATH.

    Raises:
        ModuleError: MX1105 when there is none.
    """
    from maxwell.runtimes.command.confine.interpreter import find_program

    active = environ.get("VIRTUAL_ENV")
    names = [f"{active}/bin/python"] if active else []
    for name in (*names, "python3", "python"):
        found = find_program(name, environ, Path.cwd())
        if found is not None:
            return found.path
    raise ModuleError(
        "no Python interpreter found on PATH",
        code="MX1105",
        hint="install Python, for example with `apt install python3`",
    )


class Sandboxed(NamedTuple):
    """The `maxwell run MODULE.wasm` arguments that run a Python script."""

    module: str
    args: tuple[str, ...]
    env: tuple[str, ...]
    dirs: tuple[str, ...]


def sandboxed(name: str, args: tuple[str, ...]) -> Sandboxed:
    """Returns the arguments that run a script with the WebAssembly build of CPython.

    Downloads that build on first use. The script's directory is mounted read-only at `/` so that
    relative paths work.

    Raises:
        ConfigError: MX1060 if the directory is unsafe to expose.
        ModuleError: MX1105 if the script is missing; MX1109 if the download fails.
    """
    from maxwell.runtimes.command.confine.mounts import check_working_directory
    from maxwell.util.cache_dir import cache_dir, make_cache

    script = _existing(name)
    directory = Path(os.path.realpath(script.parent))
    check_working_directory(directory, os.environ)
    if not str(directory).isprintable():
        raise ConfigError(
            f"--wasm: script directory {str(directory)!r} contains unprintable characters",
            code="MX1060",
            hint="rename the directory",
        )
    cache = cache_dir(os.environ).absolute()
    if not all((cache / part).is_file() for part in (_MODULE, _LIBRARY)):
        from maxwell.config.prepare.cpython import prepare_cpython
        from maxwell.config.prepare.step_cache import StepCache

        make_cache(cache / "fleet")
        prepare_cpython(StepCache(cache / "fleet", force=False), cache)
    return Sandboxed(
        module=f"cache:{_MODULE}",
        args=("-S", "-B", _argument(script.name), *args),
        env=(f"PYTHONHOME={_HOME}",),
        dirs=(f"{directory}:/:ro", f"cache:{Path(_LIBRARY).parent}:{_HOME}/lib:ro"),
    )


def _existing(name: str) -> Path:
    path = Path(name)
    if path.is_file():
        return path
    close = near_miss(path.name, [entry.name for entry in path.parent.glob("*.py")])
    hint = f"check the path; the working directory is {Path.cwd()}"
    if close is not None:
        hint = f"did you mean {str(path.with_name(close))!r}?"
    problem = "not a file" if path.exists() else "no such file"
    raise ModuleError(f"{problem}: {name}", code="MX1105", hint=hint)


def _argument(name: str) -> str:
    """Prefixes `./` to a file name that Python would parse as an option."""
    return f"./{name}" if name.startswith("-") else name
