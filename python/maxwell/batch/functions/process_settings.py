"""Takes along the seeds and settings that a process keeps outside the variables of its modules."""

from __future__ import annotations

import random
import sys
from functools import partial
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

_SETTINGS: Final = (
    ("sys", "getrecursionlimit", "setrecursionlimit"),
    ("sys", "get_int_max_str_digits", "set_int_max_str_digits"),
    ("csv", "field_size_limit", "field_size_limit"),
    ("decimal", "getcontext", "setcontext"),
    ("numpy", "get_printoptions", "set_printoptions"),
    ("numpy", "geterr", "seterr"),
)
"""A module, and its functions that return and change a setting."""


def setting_calls(libraries: Collection[str]) -> list[Callable[[], object]]:
    """Returns the calls that set up a job like this process, for code that imports `libraries`."""
    used = {name.partition(".")[0] for name in libraries} | {"sys"}
    used &= sys.modules.keys()
    calls: list[Callable[[], object]] = []
    for name, getter, setter in _SETTINGS:
        if name in used:
            value: Any = getattr(sys.modules[name], getter)()
            change = getattr(sys.modules[name], setter)
            calls.append(partial(change, **value) if name == "numpy" else partial(change, value))
    # Drawing the seeds moves these generators on, as a loop would.
    if "random" in used:
        calls.append(partial(random.seed, random.getrandbits(128)))
    numpy = sys.modules.get("numpy.random")
    if numpy and numpy.get_bit_generator().seed_seq is None and used - sys.stdlib_module_names:
        # The script has seeded it. Libraries such as pandas draw from it too.
        calls.append(partial(numpy.seed, numpy.randint(2**32, size=4).tolist()))
    if "torch" in used:
        torch = sys.modules["torch"]
        calls.append(partial(torch.manual_seed, torch.randint(2**62, ()).item()))
    return calls


def advance(generators: Iterable[Any]) -> None:
    """Draws from generators that have been copied, so that the next batch gets other numbers."""
    for generator in generators:
        if isinstance(generator, random.Random):
            generator.random()
        else:
            generator.random_raw()
