"""Pickles a function, and refuses one that would take a client or a provider's key into a job.

A pickled client keeps the provider's address and the real key, so its calls would bypass the
gateway and every limit, and the key would be saved with the run.
"""

from __future__ import annotations

import dataclasses
import functools
import io
import marshal
import operator
import os
import random
import re
import sys
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final

import cloudpickle

from maxwell.batch.functions.own_modules import imported_names
from maxwell.errors import ConfigError
from maxwell.gateway.shared.aws_settings import SIGNING_VARIABLES
from maxwell.gateway.shared.providers import known_providers

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pickle import PickleBuffer

_CLIENT_CLASS: Final = re.compile(
    r"""
      \w+\._base_client\.BaseClient             # OpenAI, Anthropic, Groq and other such SDKs
    | (httpx2?|aiohttp|requests|urllib3|botocore|boto3|google\.(genai|ai|api_core)|ollama|cohere
      |mistralai|huggingface_hub|together|xai_sdk|azure)
      \.([\w.]+\.)? \w*(Client|Session|PoolManager|Mistral)
    | http\.client\.HTTPConnection
    | langchain_core\.[\w.]+\.(BaseLanguageModel|Embeddings)
    | litellm\.router\.Router
    """,
    re.VERBOSE,
)
_KEY_LENGTH_MIN: Final = 7
"""Shorter keys are placeholders such as `ollama`, which are also ordinary words."""
_MAPPED_BYTES_MIN: Final = 64 << 10
_ALIGNMENT_BYTES: Final = 64
"""Enough for every type of element."""
_MARSHAL_VERSION: Final = 2
"""The output of later versions depends on reference counts, and so would the digest."""
_CACHED_FUNCTION: Final[type] = type(functools.cache(len))
_MARKERS: Final = {
    id(value): name
    for name, value in vars(dataclasses).items()
    if type(value).__module__ == "dataclasses"
}
"""Objects such as `MISSING`, which libraries compare by identity."""
_CLIENT_HINT: Final = (
    "create the client inside the function, without `api_key` or `base_url`; it then gets the "
    "gateway's address and the job's own key from the environment"
)


class _UnfitError(Exception):
    """The pickle would hold what no job may get. The arguments are the problem and a hint."""


class FunctionPickler(cloudpickle.Pickler):
    """Notes the modules, functions and random generators that it meets, and stops at a client.

    `subject` starts an error's message, and `environ` has the keys. If the script has replaced a
    function, as in `solver.ask = retry(ask)`, `replaced` maps `solver.ask` to the original's name.
    """

    def __init__(
        self, subject: str, environ: Mapping[str, str], replaced: Mapping[str, str]
    ) -> None:
        self._file = io.BytesIO()
        self.buffers = bytearray()
        """The contents of large arrays, which a job maps instead of reading them."""
        self.spans: list[tuple[int, int]] = []
        super().__init__(self._file, buffer_callback=self._stays_in_pickle)  # pyright: ignore[reportUnknownMemberType]
        self._subject = subject
        self._environ = environ
        self._replaced = replaced
        self.functions: list[FunctionType] = []
        """Those whose code is in the pickle."""
        self._latest: object = None
        self.module_names: set[str] = set()
        self.generators: list[Any] = []

    def add(self, value: object) -> bytes:
        """Appends a pickle, which shares objects with the earlier ones, and returns them all.

        Raises:
            ConfigError: MX1006 if it cannot be pickled, or holds a client, a key or an iterator.
        """
        try:
            self.dump(value)  # pyright: ignore[reportUnknownMemberType]
        except _UnfitError as error:
            raise self._refusal(*error.args) from None
        except Exception as error:
            hint = "create clients, connections, locks and open files inside the function"
            raise self._refusal(f"cannot be pickled{self._culprit()}: {error}", hint) from error
        data = self._file.getvalue()
        self.check_keys(data)
        self.check_keys(self.buffers)
        return data

    def _stays_in_pickle(self, buffer: PickleBuffer) -> bool:
        """Moves a large buffer to `buffers`."""
        if (contents := buffer.raw()).nbytes < _MAPPED_BYTES_MIN:
            return True
        self.buffers += bytes(-len(self.buffers) % _ALIGNMENT_BYTES)
        self.spans.append((len(self.buffers), len(self.buffers) + contents.nbytes))
        self.buffers += contents
        return False

    def check_keys(self, data: bytes | bytearray, place: str = "") -> None:
        """Refuses data that has a provider's key."""
        for name, key in provider_keys(self._environ).items():
            if key.encode(errors="surrogatepass") in data:
                problem = f"holds the value of {name}{place}, which would be saved with the run"
                raise self._refusal(problem, _CLIENT_HINT)

    def reducer_override(self, obj: object) -> Any:  # noqa: ANN401 - the protocol of `pickle`
        """Decides how one object is pickled. `NotImplemented` leaves it to `pickle`."""
        self._latest = obj
        self._refuse_unfit(obj)
        if reduced := _jobs_own(obj) or _substitute(obj):
            return reduced
        _evaluate_annotations(obj)
        base: Any = super()
        reduced = self._replaced_function(obj) or base.reducer_override(obj)
        self._collect(obj, is_by_name=reduced is NotImplemented)
        return reduced

    def _refuse_unfit(self, value: object) -> None:
        kind = type(value)
        if is_client(kind):
            problem = f"holds a client{self._culprit()}, whose calls would bypass Maxwell's gateway"
            raise _UnfitError(problem, _CLIENT_HINT)
        is_iterator = kind.__module__ in ("builtins", "itertools") and hasattr(kind, "__next__")
        if is_iterator and self._variable_of(value):
            problem = f"holds an iterator{self._culprit()}, which would start again in each task"
            raise _UnfitError(problem, "put its values into a column of the tasks")

    def _replaced_function(self, function: object) -> Any:  # noqa: ANN401
        """Reduces either function that has a name in `replaced`; returns None for all else."""
        if not isinstance(function, FunctionType):
            return None
        original = self._replaced.get(f"{function.__module__}.{function.__qualname__}")
        if original is None:
            return None
        written_as = f"{function.__globals__.get('__name__')}.{function.__code__.co_qualname}"
        if written_as == original:  # A job's fresh import has the original under this name.
            return operator.attrgetter(function.__qualname__), (sys.modules[function.__module__],)
        # The wrapper has only copied the name, so the pickle must hold its code.
        base: Any = super()
        return base._dynamic_function_reduce(function)

    def _collect(self, value: object, *, is_by_name: bool) -> None:
        """Notes the modules that a job needs for a value, and any random generator or function."""
        if issubclass(type(value), random.Random) or hasattr(type(value), "random_raw"):
            self.generators.append(value)
        if isinstance(value, ModuleType):
            self.module_names.add(value.__name__)
        elif isinstance(value, FunctionType) and not is_by_name:
            self.functions.append(value)
            package = value.__globals__.get("__package__")
            self.module_names.update(imported_names(value.__code__, package))
        elif is_by_name and isinstance(value, type | FunctionType | _CACHED_FUNCTION):
            self.module_names.add(str(value.__module__))

    def _variable_of(self, value: object) -> str:
        """Names the global or closure variable that holds a value; empty if none does directly."""
        for function in self.functions:
            for name, held in variables_of(function):
                if held is value:
                    return name
        return ""

    def _culprit(self) -> str:
        kind = type(self._latest)
        name = f"{str(kind.__module__).partition('.')[0]}.{kind.__name__}"
        variable = self._variable_of(self._latest)
        return f" ({name} in the variable `{variable}`)" if variable else f" ({name})"

    def _refusal(self, problem: str, hint: str) -> ConfigError:
        return ConfigError(f"{self._subject} {problem}", code="MX1006", hint=hint)


def _jobs_own(value: object) -> tuple[object, ...] | None:
    """Reduces an object that a job must not copy, as after `from random import shuffle`."""
    if value is os.environ:
        return getattr, (os, "environ")
    if id(value) in _MARKERS:
        return getattr, (dataclasses, _MARKERS[id(value)])
    if type(value) is random.SystemRandom:
        return random.SystemRandom, ()
    for name, attribute in (("random", "_inst"), ("numpy.random.mtrand", "_rand")):
        if name in sys.modules and value is getattr(sys.modules[name], attribute):
            return getattr, (sys.modules[name], attribute)
    return None


def _substitute(value: object) -> tuple[object, ...] | None:
    """Reduces an object that cloudpickle would not restore well enough."""
    if isinstance(value, _CACHED_FUNCTION) and not _is_importable(value):
        return _cached_function(value)
    if isinstance(value, CodeType) and os.path.isfile(value.co_filename):
        # cloudpickle may drop the file's name, from which a traceback gets its lines.
        return marshal.loads, (marshal.dumps(value, _MARSHAL_VERSION),)
    return None


def _evaluate_annotations(value: object) -> None:
    """Those of a class are computed at their first use, by a function that cloudpickle omits."""
    if issubclass(type(value), type):
        with suppress(Exception):
            _ = value.__annotations__


@functools.lru_cache(maxsize=1_024)
def is_client(kind: type) -> bool:
    return any(_CLIENT_CLASS.fullmatch(f"{one.__module__}.{one.__name__}") for one in kind.__mro__)


def _is_importable(function: Any) -> bool:  # noqa: ANN401
    module = None if function.__module__ == "__main__" else sys.modules.get(function.__module__)
    return getattr(module, getattr(function, "__name__", ""), None) is function


def _cached_function(function: Any) -> tuple[object, ...]:  # noqa: ANN401
    """Such a function pickles only its name. The job gets an empty cache, so no cached client."""
    # cloudpickle saves the decorator by value, because it is a local function.
    return operator.call, (functools.lru_cache(**function.cache_parameters()), function.__wrapped__)


def variables_of(function: FunctionType) -> Iterator[tuple[str, object]]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The cell is empty.
            yield name, cell.cell_contents
    # A notebook also has its results in variables such as `_3`.
    yield from sorted(function.__globals__.items(), key=lambda item: item[0].startswith("_"))


def provider_keys(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the secrets that the gateway keeps from jobs, by their variables."""
    names = {name for spec in known_providers(environ).values() for name in spec.credentials}
    keys = {name: environ.get(name, "").strip() for name in sorted(names.union(SIGNING_VARIABLES))}
    return {name: key for name, key in keys.items() if len(key) >= _KEY_LENGTH_MIN}
