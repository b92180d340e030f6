"""Converts the functions that release 0.6.0 pickled, which can name modules that have moved since.

A pickle names the module that defines a function or a class, and not the one that exports it. Each
package loads its pickle with its own copy of the runner, so only the pickle can be corrected.
"""

from __future__ import annotations

import json
import pickle
import pickletools
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final

from maxwell.batch.functions.runner import PICKLE_FILE, SETTINGS_FILE

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

_MOVED_MODULES: Final = frozenset({
    "maxwell.observe.report", "maxwell.runner.command.api", "maxwell.runner.fleet",
    "maxwell.runner.fleet_api", "maxwell.runs.api.entry_points", "maxwell.runs.api.result",
})  # fmt: skip
"""`maxwell` itself exports the public names that they defined."""
_IMPORT_FUNCTION: Final = ("cloudpickle.cloudpickle", "subimport")
"""A pickle calls this for each module that its function may use as an attribute of `maxwell`."""


def converted_files(package: Path) -> dict[str, bytes]:
    """Returns the contents that replace some of a stored package's files in a job's copy."""
    if "buffers" in json.loads((package / SETTINGS_FILE).read_bytes()):  # It is from after 0.6.0.
        return {}
    data = (package / PICKLE_FILE).read_bytes()
    return {PICKLE_FILE: b"".join(_corrected_opcodes(data))} if b"maxwell." in data else {}


def _corrected_opcodes(data: bytes) -> Iterator[bytes]:
    """Yields a pickle's opcodes with their arguments. Strings that are only data stay unchanged."""
    memo: list[object] = []
    below: object = None  # The top of the stack, as far as it has strings and (module, name) pairs.
    top: object = None
    opcodes = list(pickletools.genops(data))
    ends = [start for _, _, start in opcodes[1:]] + [len(data)]
    for (opcode, argument, start), end in zip(opcodes, ends, strict=True):
        code = data[start:end]
        pushed: object = None
        match opcode.name:
            case "FRAME":  # Frames are optional, and their lengths would be wrong.
                continue
            case "MEMOIZE":
                memo.append(top)
                yield code
                continue
            case "SHORT_BINUNICODE":
                pushed = argument
            case "BINGET" | "LONG_BINGET" if isinstance(argument, int):
                pushed = memo[argument]
            case "STACK_GLOBAL":
                pushed = (below, top)
                if below in _MOVED_MODULES:
                    code = 2 * pickle.POP + pickle.GLOBAL + f"maxwell\n{top}\n".encode()
            case "TUPLE1" if below == _IMPORT_FUNCTION and _is_gone(str(top)):
                code = pickle.POP + pickle.UNICODE + b"maxwell\n" + code
            case _:
                pass
        below, top = top, pushed
        yield code


def _is_gone(module: str) -> bool:
    try:
        return module.startswith("maxwell.") and find_spec(module) is None
    except ModuleNotFoundError:  # Its package is gone too.
        return True
