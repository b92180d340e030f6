"""Imports modules in a new process, to learn the values with which a job would find them."""

from __future__ import annotations

import importlib
import os
import pickle
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import urlsplit

import msgspec

from maxwell.batch.functions.module_state import ModuleStates, State
from maxwell.batch.functions.runner import set_up_imports
from maxwell.gateway.shared.providers import known_providers

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.batch.functions.own_modules import SavedModule

_CODE: Final = f"import sys; sys.path += sys.argv[2:]; from {__name__} import main; main()"
_TIMEOUT_S: Final = 600
"""An import may load a large model, but may also wait for a lock that this process holds."""
_REQUEST_FILE: Final = "request"
_REPLY_FILE: Final = "reply"


class FreshImport(NamedTuple):
    """The result of importing modules."""

    states: dict[str, State]
    errors: dict[str, str]
    """Why the other modules could not be imported."""
    directory: str
    """The temporary directory that the process had."""


def fresh_import(names: Sequence[str], modules: Mapping[str, SavedModule]) -> FreshImport:
    """Imports `names` in their order, with this process's variables and the user's `modules`."""
    for name in modules.keys() & names:
        if getattr(sys.modules[name].__spec__, "_initializing", False):
            return FreshImport({}, {name: "it starts this batch on import"}, "")
    addresses = _provider_addresses()
    unproxied = [os.environ.get("no_proxy") or os.environ.get("NO_PROXY"), *dict(addresses)]
    saved = {name: msgspec.structs.asdict(module) for name, module in modules.items()}
    path = [os.path.abspath(entry) for entry in map(str, sys.path)]
    settings = {"modules": saved, "path": path, "reads_own_files": True}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        Path(directory, _REQUEST_FILE).write_bytes(pickle.dumps((names, settings, addresses)))
        options = ["-P", *["-O"] * sys.flags.optimize]
        variables = {"TMPDIR": directory, "no_proxy": ",".join(filter(None, unproxied))}
        with suppress(subprocess.TimeoutExpired, FileNotFoundError):
            subprocess.run(  # noqa: S603 - this interpreter
                [sys.executable, *options, "-c", _CODE, directory, *path],
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                timeout=_TIMEOUT_S,
                check=False,
            )
            return pickle.loads(Path(directory, _REPLY_FILE).read_bytes())  # noqa: S301
    return FreshImport({}, dict.fromkeys(names, "Python has crashed or hung while importing"), "")


def _provider_addresses() -> set[tuple[str, int]]:
    addresses: set[tuple[str, int]] = set()
    for spec in known_providers(os.environ).values():
        for text in (spec.address, *(os.environ.get(name, "") for name in spec.addresses)):
            with suppress(ValueError):
                if (url := urlsplit(text)).hostname:
                    addresses.add((url.hostname, url.port or (80 if url.scheme == "http" else 443)))
    return addresses


def main() -> None:
    directory = sys.argv[1]
    del sys.argv[1:]
    request = Path(directory, _REQUEST_FILE).read_bytes()
    names, settings, addresses = pickle.loads(request)  # noqa: S301 - from the parent process
    blocked: list[str] = []

    def block_providers(event: str, arguments: tuple[Any, ...]) -> None:
        """No limit would cover a model call from this process."""
        if event not in ("socket.getaddrinfo", "socket.connect"):
            return
        host, port, *_ = arguments if event == "socket.getaddrinfo" else (*arguments[1], "", "")
        if ((os.fsdecode(host) if isinstance(host, bytes) else host), port) in addresses:
            blocked.append("it calls a model provider on import, which each task would repeat")
            raise PermissionError(blocked[-1])

    sys.addaudithook(block_providers)
    set_up_imports(directory, settings)
    errors: dict[str, str] = {}
    for name in names:
        try:
            importlib.import_module(name)
        except BaseException as error:
            errors[name] = blocked[-1] if blocked else f"{type(error).__name__}: {error}"
    states = ModuleStates(settings["modules"]).of(name for name in names if name not in errors)
    Path(directory, _REPLY_FILE).write_bytes(pickle.dumps(FreshImport(states, errors, directory)))
    os._exit(0)  # The modules may have started threads.
