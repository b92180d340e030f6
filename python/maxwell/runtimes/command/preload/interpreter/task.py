"""Turns a fork into the interpreter that the task's command line would have started."""

from __future__ import annotations

import builtins
import gc
import io
import os
import runpy
import signal
import sys
import warnings
from functools import partial
from importlib.machinery import BuiltinImporter, SourceFileLoader
from types import ModuleType
from typing import TYPE_CHECKING, Any, NoReturn, cast

from .libraries import package_of, users_modules
from .shutdown import exit_code_of
from .system import set_command_line

if TYPE_CHECKING:
    from collections.abc import Callable

    from .learning import TaskImports
    from .messages import Task


class FreshInterpreter:
    """The state of the shared process before its first import.

    Args:
        startup_modules: the modules that the interpreter loads before any script.
    """

    def __init__(self, startup_modules: frozenset[str]) -> None:
        # Each task fills in this module, because libraries such as `multiprocessing` keep it.
        main = sys.modules["__main__"] = ModuleType("__main__")
        vars(main).update(__loader__=BuiltinImporter, __builtins__=builtins)
        if sys.version_info < (3, 14):  # Later versions compute them, unless they exist.
            vars(main).update(__annotations__={})
        self._search_path = list(sys.path)
        self._filters = list(warnings.filters)
        own_modules = map(package_of, sys.modules.keys() - startup_modules)
        self._reserved = frozenset({*own_modules, "sitecustomize", "usercustomize"})
        """The modules that a task can no longer replace with its own."""
        with open("/proc/self/environ", "rb") as file:
            given = set(file.read().split(b"\0"))
        self._startup_variables = {  # Those that the interpreter's start has set or changed.
            name: value
            for name, value in os.environb.items()
            if b"%b=%b" % (name, value) not in given
        }

    def _set_up(self, task: Task) -> None:
        """Gives this process the task's variables, streams, arguments and search path."""
        if task.joins_output:
            os.dup2(2, 1)
        os.environb.clear()
        os.environb.update(task.environ | self._startup_variables)
        for stream in (sys.stdin, sys.stdout, sys.stderr):
            _reopen(stream)
        first = {"module": "-m", "code": "-c"}.get(task.kind, task.target)
        sys.argv[:] = map(os.fsdecode, (first, *task.arguments))
        sys.argv = list(sys.argv)
        sys.orig_argv = [*map(os.fsdecode, task.argv)]
        set_command_line(task.argv)
        sys.path[:] = dict.fromkeys([*_python_path(), *self._search_path])
        if not (sys.flags.isolated or getattr(sys.flags, "safe_path", False)):
            sys.path.insert(0, _program_directory(task))
        cast("list[object]", warnings.filters)[:] = self._filters

    def run(self, task: Task, imports: TaskImports) -> int:
        """Runs the task's program, and returns what `exit_code_of` makes of its end."""
        try:
            self._set_up(task)
            _install_env_guard(imports)
            for name in users_modules(self._reserved):
                _start_ordinarily(task, imports, f"it has its own module {name}")
            program = _load_program(task, sys.modules["__main__"])
        except Exception as error:  # The interpreter explains it, or can run it.
            _start_ordinarily(task, imports, f"loading its script raises {type(error).__name__}")
        imports.install()
        gc.enable()
        try:
            program()
        except BaseException as error:
            ending = error
        else:
            return 0
        return exit_code_of(ending)


def _install_env_guard(imports: TaskImports) -> None:
    """Does the work of the `sitecustomize` in the gateway's `env_guard`, if the task has that."""
    for directory in [entry for entry in sys.path if entry.endswith("/bypass/env_guard")]:
        sys.path.remove(directory)
        guard = ModuleType("maxwell_env_guard")
        path = os.path.join(directory, f"{guard.__name__}.py")
        SourceFileLoader(guard.__name__, path).exec_module(guard)
        guard.install()
        if dotenv := imports.shared_module("dotenv.main"):  # The guard's finder never sees it.
            guard.guard_dotenv(dotenv)


def _reopen(stream: Any) -> None:  # noqa: ANN401
    """Makes a stream forget its former file. It stays the object that log handlers have kept."""
    buffer = stream.buffer
    raw: Any = io.FileIO(buffer.fileno(), buffer.mode, closefd=False)
    raw.name = buffer.name
    if isinstance(buffer, io.FileIO):
        buffer = raw
    else:
        buffer.__init__(raw, raw._blksize)
    stream.__init__(
        buffer, stream.encoding, stream.errors, "\n", stream.line_buffering, stream.write_through
    )


def _python_path() -> list[str]:
    text = "" if sys.flags.ignore_environment else os.environ.get("PYTHONPATH", "")
    return [os.path.abspath(entry) for entry in text.split(":")] if text else []


def _program_directory(task: Task) -> str:
    if task.kind == "script":
        return os.path.dirname(os.path.realpath(os.fsdecode(task.target)))
    return os.getcwd() if task.kind == "module" else ""


def _load_program(task: Task, main: ModuleType) -> Callable[[], object]:
    target = os.fsdecode(task.target)
    if task.kind == "module":
        return partial(vars(runpy)["_run_module_as_main"], target)
    if task.kind == "code":
        return partial(exec, compile(target, "<string>", "exec", dont_inherit=True), vars(main))
    path = os.path.join(os.getcwd(), target)
    with open(path, "rb") as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    vars(main).update(__file__=path, __loader__=SourceFileLoader("__main__", path))
    if sys.version_info < (3, 15):
        vars(main).update(__cached__=None)
    return partial(exec, code, vars(main))


def _start_ordinarily(task: Task, imports: TaskImports, reason: str) -> NoReturn:
    imports.report("ordinary", reason)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    os.execve(task.interpreter, task.argv, task.environ)  # noqa: S606 - the job's own command
