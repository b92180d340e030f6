"""Pickles a function, and refuses one that would take a client or a provider's key into a job.

A pickled client keeps the provider's address and the real key, so its calls would bypass the
gateway and every limit, and the key would be saved with the run.
"""

from __future__ import annotations

import functools
import io
import marshal
import operator
import os
import re
import sys
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import cloudpickle

from maxwell.errors import ConfigError
from maxwell.gateway.shared.aws_settings import SIGNING_VARIABLES
from maxwell.gateway.shared.providers import known_providers
from maxwell.runs.functions.own_modules import SavedModule, imported_names, own_modules

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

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
_MARSHAL_VERSION: Final = 2
"""The output of later versions depends on reference counts, and so would the digest."""
_CACHED_FUNCTION: Final[type] = type(functools.cache(len))
_CLIENT_HINT: Final = (
    "create the client inside the function, without `api_key` or `base_url`; it then gets the "
    "gateway's address and the job's own key from the environment"
)


class Pickled(NamedTuple):
    """A function's pickle, and the user's modules that loading or calling it may import."""

    data: bytes
    modules: dict[str, SavedModule]


class _ClientError(Exception):
    """The pickle would hold a client."""


class _Pickler(cloudpickle.Pickler):
    """Notes the modules and functions that it meets, and stops at a client."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)  # pyright: ignore[reportUnknownMemberType]
        self.module_names: set[str] = set()
        self.functions: list[FunctionType] = []
        self.latest: object = None

    def reducer_override(self, obj: object) -> Any:  # noqa: ANN401 - the protocol of `pickle`
        self.latest = obj
        if _is_client(type(obj)):
            raise _ClientError
        if obj is os.environ:  # After `from os import environ`, it must be the job's.
            return getattr, (os, "environ")
        if isinstance(obj, _CACHED_FUNCTION) and not _is_importable(obj):
            return _cached_function(obj)
        if isinstance(obj, CodeType) and os.path.isfile(obj.co_filename):
            # cloudpickle may drop the file's name, from which a traceback gets its lines.
            return marshal.loads, (marshal.dumps(obj, _MARSHAL_VERSION),)
        base: Any = super()
        reduced = base.reducer_override(obj)
        if isinstance(obj, ModuleType):
            self.module_names.add(obj.__name__)
        elif isinstance(obj, FunctionType) and reduced is not NotImplemented:
            self.functions.append(obj)
            package = obj.__globals__.get("__package__")
            self.module_names.update(imported_names(obj.__code__, package))
        elif reduced is NotImplemented and isinstance(obj, type | FunctionType | _CACHED_FUNCTION):
            self.module_names.add(str(obj.__module__))
        return reduced

    def variable_of(self, value: object) -> str:
        """Names the global or closure variable that holds a value; empty if none does directly."""
        for function in self.functions:
            for name, held in _variables(function):
                if held is value:
                    return name
        return ""


def pickled(function: Callable[..., object], subject: str, environ: Mapping[str, str]) -> Pickled:
    """Pickles a function. `subject` starts an error's message, and `environ` has the keys.

    Raises:
        ConfigError: MX1006 if it cannot be pickled, or holds a client or a key.
    """
    file = io.BytesIO()
    pickler = _Pickler(file)
    try:
        pickler.dump(function)  # pyright: ignore[reportUnknownMemberType]
    except _ClientError:
        problem = f"holds a client{_culprit(pickler)}, whose calls would bypass Maxwell's gateway"
        raise ConfigError(f"{subject} {problem}", code="MX1006", hint=_CLIENT_HINT) from None
    except Exception as error:
        raise ConfigError(
            f"{subject} cannot be pickled{_culprit(pickler)}: {error}",
            code="MX1006",
            hint="create clients, connections, locks and open files inside the function",
        ) from error
    result = Pickled(file.getvalue(), own_modules(pickler.module_names))
    _check_keys(result, subject, environ)
    return result


def _culprit(pickler: _Pickler) -> str:
    kind = type(pickler.latest)
    name = f"{str(kind.__module__).partition('.')[0]}.{kind.__name__}"
    variable = pickler.variable_of(pickler.latest)
    return f" ({name} in the variable `{variable}`)" if variable else f" ({name})"


@functools.lru_cache(maxsize=1_024)
def _is_client(kind: type) -> bool:
    return any(_CLIENT_CLASS.fullmatch(f"{one.__module__}.{one.__name__}") for one in kind.__mro__)


def _is_importable(function: Any) -> bool:  # noqa: ANN401
    module = None if function.__module__ == "__main__" else sys.modules.get(function.__module__)
    return getattr(module, getattr(function, "__name__", ""), None) is function


def _cached_function(function: Any) -> tuple[object, ...]:  # noqa: ANN401
    """Such a function pickles only its name. The job gets an empty cache, so no cached client."""
    # cloudpickle saves the decorator by value, because it is a local function.
    return operator.call, (functools.lru_cache(**function.cache_parameters()), function.__wrapped__)


def _variables(function: FunctionType) -> Iterator[tuple[str, object]]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The cell is empty.
            yield name, cell.cell_contents
    # A notebook also has its results in variables such as `_3`.
    yield from sorted(function.__globals__.items(), key=lambda item: item[0].startswith("_"))


def _check_keys(result: Pickled, subject: str, environ: Mapping[str, str]) -> None:
    names = {name for spec in known_providers(environ).values() for name in spec.credentials}
    for name in sorted(names.union(SIGNING_VARIABLES)):
        key = environ.get(name, "").strip()
        if len(key) < _KEY_LENGTH_MIN:
            continue
        files = [module.path for module in result.modules.values() if key in module.source]
        if files or key.encode(errors="surrogatepass") in result.data:
            place = f", in {files[0]}" if files else ""
            raise ConfigError(
                f"{subject} holds the value of {name}{place}, which would be saved with the run",
                code="MX1006",
                hint=_CLIENT_HINT,
            )
