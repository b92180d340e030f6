"""The import side effects of particular libraries, and their repair after a fork."""

from __future__ import annotations

import os
import sys
import time
from typing import TYPE_CHECKING, Any, Final, Literal

if TYPE_CHECKING:
    from collections.abc import Callable

Action = Literal["arguments", "directory", "files", "network", "process", "random", "variables"]

TESTED: Final = frozenset(
    {
        # `tests/frameworks/test_preload.py` compares their forks with ordinary starts.
        *("anthropic", "inspect_ai", "langchain_openai", "litellm", "minisweagent", "openai"),
        "pydantic_ai",
        # Those load these on first use, or a program does before it imports one of them.
        *("anyio", "certifi", "h11", "httpcore", "httpcore2", "httpx", "httpx2", "langchain_core"),
        *("pydantic", "sniffio", "truststore"),
    }
)
"""The packages that are shared by default, with the standard library and all that they import."""

PATCHING_MODULES: Final = ("eventlet", "gevent.monkey")
"""Modules that patch the standard library before it is imported, so that nothing can be shared."""

HARMLESS: Final[dict[Action, tuple[str, ...]]] = {
    # LiteLLM checks whether its own console script is running. `inspect` searches all modules.
    "arguments": ("inspect", "litellm.litellm_core_utils.get_model_cost_map", "warnings"),
    # These use it in passing, add it to `sys.path`, or are in `REPAIRS`.
    "directory": (
        *("inspect", "inspect_ai._eval.list", "litellm.proxy.proxy_cli"),
        *("multiprocess.process", "multiprocessing.process", "rich", "tempfile"),
    ),
    # These search `sys.path`, read source lines, or probe the temporary directory.
    "files": (
        *("ctypes.util", "importlib.metadata", "importlib_metadata", "inspect", "linecache"),
        *("tempfile", "zipimport"),
    ),
    # LiteLLM downloads its price list.
    "network": ("litellm.litellm_core_utils.get_model_cost_map",),
    "process": ("ctypes.util", "platform"),
    # These draw internal keys, separators and examples for docstrings, or are in `REPAIRS`.
    "random": (
        *("anthropic", "langsmith", "litellm", "multiprocessing.process", "numpy.random"),
        *("multiprocess.process", "openai", "opentelemetry.context", "rich", "scipy.stats"),
        *("sympy", "tempfile"),
    ),
    # These pass over all variables, to find proxies or to start one of the processes above.
    "variables": ("ctypes.util", "urllib.request"),
}
"""For each action that keeps an import from being shared, the modules that may take it anyway."""

HARMLESS_FINDERS: Final = ("_pytest", "importlib_metadata", "maxwell_env_guard", "six")
"""Packages whose import hooks have no effect on other libraries' behaviour."""

SHORT_THREADS: Final = ("litellm-model-cost-map-refresh",)
"""Threads that only finish their library's import, and are worth waiting for."""

OPTIONAL_THREADS: Final = ("jemalloc_bg_thd",)
"""Native threads that their library does without after a fork."""

SIGNAL_SOCKET_OWNERS: Final = ("litellm.rust_bridge",)
"""Modules that support forks, although their Tokio runtime leaves a pair of sockets open."""

QUIET_FINALIZERS: Final = (
    *("_socket", "anthropic", "asyncio.base_events", "httpcore", "httpx", "langchain_openai"),
    *("asyncio.selector_events", "httpcore2", "httpx2", "litellm", "openai"),
    "asyncio.unix_events",  # Each loop has a child watcher if Python lacks `os.pidfd_open`.
    *("importlib._common", "importlib.resources"),  # `certifi` leaves a generator of theirs open.
    *("prompt_toolkit.input.vt100_parser", "prompt_toolkit.key_binding.key_processor"),
)
"""Modules whose finalizers do nothing, or only close connections, as an exit does anyway."""

NATIVE_GENERATORS: Final = {"fastuuid": ("uuid4", "uuid4_as_strings_bulk", "uuid4_bulk", "uuid7")}
"""Functions that seed their thread's generator on first use, and not again after a fork."""


def is_among(module: str, names: tuple[str, ...]) -> bool:
    """Returns whether a module is one of `names`, or is inside one."""
    return any(f"{module}.".startswith(f"{name}.") for name in names)


def fill_caches() -> None:
    """Looks up once what SDKs put in their headers, for which each task would run `uname`."""
    if {"platform", "subprocess"} <= sys.modules.keys():
        sys.modules["platform"].platform()


def _repair_inspect_ai(module: Any) -> None:  # noqa: ANN401
    function = module.list_tasks
    function.__defaults__ = tuple(
        module.Path.cwd() if isinstance(value, module.Path) else value
        for value in function.__defaults__ or ()
    )


def _repair_logging(module: Any) -> None:  # noqa: ANN401
    module._startTime = time.time_ns() if isinstance(module._startTime, int) else time.time()


def _repair_multiprocessing(module: Any) -> None:  # noqa: ANN401
    module.ORIGINAL_DIR = os.getcwd()
    module.current_process().authkey = os.urandom(32)


REPAIRS: Final[dict[str, Callable[[Any], object]]] = {
    "inspect_ai._eval.list": _repair_inspect_ai,
    "logging": _repair_logging,
    "multiprocess.process": _repair_multiprocessing,
    "multiprocessing.process": _repair_multiprocessing,
    "numpy.random": lambda module: module.seed(),
    "rich": lambda module: setattr(module, "_IMPORT_CWD", os.getcwd()),
    "tempfile": lambda module: setattr(module, "tempdir", None),
    "torch": lambda module: module.default_generator.seed(),
}
"""Gives a module the state that it would have if the task had just imported it."""
