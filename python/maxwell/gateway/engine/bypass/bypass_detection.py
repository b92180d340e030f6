"""Detects provider keys and `.env` files that let a program bypass the model gateway.

`bypass_warnings` is the check for a command without a dollar limit. It combines two parts that
other modules use too: `is_provider_key` knows keys by their names, and `env_files` finds the files.
"""

from __future__ import annotations

import codecs
import os
import re
import stat
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.bypass.codex_command import RECIPE
from maxwell.gateway.engine.bypass.unrouted_platforms import platform_settings
from maxwell.gateway.shared.aws_settings import REGION_VARIABLES
from maxwell.gateway.shared.environment import (
    GATEWAY_VARIABLE,
    KEY_PREFIX,
    SKIP_VARIABLE,
    TOOL_SEARCH_VARIABLE,
    is_set_up,
    without_keys,
)
from maxwell.gateway.shared.providers import BEDROCK, PROVIDERS, SERVERS_VARIABLE, server_variables
from maxwell.util.path_text import parents_of, real_path

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence

_VENDORS: Final = """
    AI21 AI_GATEWAY AIHUBMIX AIML ALEPH_ALPHA ALEPHALPHA AMAZON_NOVA ANTHROPIC ANYSCALE ARK
    ASSEMBLYAI AZURE_AI AZURE_INFERENCE AZURE_OPENAI BASETEN BEDROCK BFL BIGMODEL BYTEZ CEREBRAS
    CHUTES CLARIFAI CLAUDE CODESTRAL CODEX COHERE COMETAPI CRUSOE DASHSCOPE DATABRICKS DEEPGRAM
    DEEPINFRA DEEPSEEK EDENAI ELEVENLABS FAL FEATHERLESS FIREWORKS FRIENDLI GEMINI GIGACHAT GMI
    GOOGLE_AI GOOGLE_GENAI GOOGLE_GENERATIVE_AI GRADIENT_AI GROK GROQ HELICONE HEROKU_INFERENCE HF
    HUGGING_FACE HUGGINGFACE HUGGINGFACEHUB HYPERBOLIC INCEPTION JINA KIMI LITELLM LLAMA LLM
    LM_STUDIO MARITALK MINIMAX MISTRAL MODELSCOPE MOONSHOT MORPH NANOGPT NEBIUS NLP_CLOUD NOVITA
    NSCALE NVIDIA OLLAMA OPEN_AI OPEN_ROUTER OPENAI OPENCODE OPENROUTER PALM PARASAIL PERPLEXITY POE
    PORTKEY PPLX PREDIBASE QWEN RECRAFT REKA REPLICATE RUNWAYML SAMBANOVA SARVAM SILICONFLOW
    STABILITY TOGETHER UPSTAGE VENICE VERTEX VLLM VOLCENGINE VOYAGE WATSONX XAI XINFERENCE ZAI ZHIPU
"""
_KEY_SUFFIX: Final = re.compile(
    r"_(?:API_?KEYS?(?:_(?!FILE|PATH)[A-Z0-9]+|\d+)?|KEY(?:_?\d+)?|TOKEN|SECRET|PAT|CREDENTIALS?)$"
)
_PROVIDER_WORD: Final = re.compile(rf"(?:^|_)(?:{'|'.join(_VENDORS.split())})(?:AI)?_")
_SETTING: Final = re.compile(r"_(?:DISABLE|MAX|PER|USE|WEBHOOK)_")
_OTHER_KEYS: Final = frozenset({
    "AWS_BEARER_TOKEN_BEDROCK", "AZURE_AD_TOKEN", "AZURE_API_KEY", "CO_API_KEY", "GITHUB_API_KEY",
    "GOOGLE_API_KEY", "LAMBDA_API_KEY", "OR_API_KEY", "OVHCLOUD_API_KEY", "WX_API_KEY",
})  # fmt: skip
"""Provider key variables matched by full name, as unrelated credentials share their prefixes."""
# A job may keep these real keys, because their clients often hard-code the provider's URL.
_RETAINED_KEYS: Final = frozenset(
    name for spec in PROVIDERS.values() if spec.url_in_code for name in spec.credentials
)
_NAME_LENGTH_MAX: Final = 80

AWS_VARIABLES: Final = (
    "AWS_ACCESS_KEY_ID", "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_DEFAULT_PROFILE", "AWS_PROFILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
)  # fmt: skip
VERTEX_VARIABLES: Final = ("CLOUDSDK_AUTH_ACCESS_TOKEN", "GOOGLE_APPLICATION_CREDENTIALS")
CLOUD_VARIABLES: Final = frozenset({
    *AWS_VARIABLES, *VERTEX_VARIABLES, "CLAUDE_CODE_USE_BEDROCK", "CLAUDE_CODE_USE_FOUNDRY",
    "CLAUDE_CODE_USE_VERTEX", "GOOGLE_GENAI_USE_VERTEXAI",
})  # fmt: skip
"""Variables that give access to a cloud's models. Programs also need them for other services."""
UNCHECKED: Final = "was not checked for provider keys (too large, or a pipe)"

ENV_FILE_NAME: Final = re.compile(r"\.env(?:rc)?(?:[-._~].*)?|.+\.env|\.flaskenv", re.DOTALL)
COMMON_ENV_FILES: Final = (".env", ".env.local", ".env.development", ".env.production")
"""Common `.env` file names, looked up directly in case a directory is too large to list."""
_NOT_LOADED: Final = re.compile(r"\b(?:example|sample|template|dist|envrc)\b")
_ENCODINGS: Final = (
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)

# These bound the time that one check takes on the daemon's event loop.
_ARGUMENTS_MAX: Final = 16
_DIRECTORIES_MAX: Final = 64
_ENTRIES_MAX: Final = 1_000
_FILES_MAX: Final = 32
_SCAN_BYTES_MAX: Final = 128 << 10
_NAMES_SHOWN: Final = 12


def is_provider_key(name: str, servers: Container[str] = ()) -> bool:
    """Returns whether a variable holds a model provider's credential, judging by its name.

    `servers` is the result of `server_variables`.
    """
    name = name.upper()  # pydantic-settings ignores case
    if name in servers:
        return name.endswith("_KEY")
    if len(name) > _NAME_LENGTH_MAX or _SETTING.search(name):
        return False
    return name in _OTHER_KEYS or bool(_KEY_SUFFIX.search(name) and _PROVIDER_WORD.search(name))


def provider_variables(names: Iterable[str], servers: Container[str] = ()) -> set[str]:
    """Returns the names in `names` that are provider keys, or URLs that the gateway replaces."""
    upper = {name: name.upper() for name in names if len(name) <= _NAME_LENGTH_MAX}
    # `without_keys` drops the variables that the gateway replaces, and leaves the unrouted ones.
    unrouted = without_keys(dict.fromkeys(upper.values(), "set"))
    return {
        name
        for name, variable in upper.items()
        if variable not in unrouted or variable in servers or is_provider_key(name)
    }


def gateway_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Selects the variables with the gateway's key, address or servers, and related settings."""
    address = environ.get(GATEWAY_VARIABLE)
    found = {
        name: value
        for name, value in environ.items()
        if address
        if name == SERVERS_VARIABLE or f"{value}/".startswith((KEY_PREFIX, f"{address}/"))
    }
    if not found.keys().isdisjoint(PROVIDERS[BEDROCK].addresses):
        found |= {name: environ[name] for name in REGION_VARIABLES if name in environ}
    if "ANTHROPIC_BASE_URL" in found and TOOL_SEARCH_VARIABLE in environ:
        found[TOOL_SEARCH_VARIABLE] = environ[TOOL_SEARCH_VARIABLE]
    return found


def retained_keys(environ: Mapping[str, str]) -> dict[str, str]:
    """Maps each variable that still holds a real provider key to the matching gateway key.

    The real key is retained if clients commonly hard-code the provider's base URL. The gateway key
    is then embedded in the gateway URL instead.
    """
    routed = gateway_variables(environ)
    return {
        name: segment
        for spec in PROVIDERS.values()
        for name in spec.credentials
        if environ.get(name, "").strip() and name not in routed
        for address in spec.addresses
        for segment in routed.get(address, "").split("/")
        if segment.startswith(KEY_PREFIX)
    }


def read_regular_file(path: Path, bytes_max: int, *, is_resolved: bool = False) -> bytes | None:
    """Reads a file without blocking; returns None for a special file or one over the limit.

    With `is_resolved`, it also returns None if a symlink has replaced any component of `path`.

    Raises:
        OSError: the file cannot be read.
    """
    status = path.stat()  # opening a FIFO, even without blocking, would wake its writer
    if not stat.S_ISREG(status.st_mode) or status.st_size > bytes_max:
        return None
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
    try:
        if is_resolved and os.readlink(f"/proc/self/fd/{descriptor}") != str(path):
            return None
        return os.read(descriptor, status.st_size)
    finally:
        os.close(descriptor)


def detect_encoding(data: bytes) -> str:
    """Returns the encoding that a byte order mark indicates, or UTF-8."""
    return next((encoding for mark, encoding in _ENCODINGS if data.startswith(mark)), "utf-8")


def bypass_warnings(environ: Mapping[str, str], cwd: Path, argv: Sequence[str]) -> list[str]:
    """Returns one-line warnings about how a command without a dollar limit could avoid the gateway.

    Does a bounded amount of work, never raises, and never includes a variable's value.

    Args:
        environ: the command's environment after `without_replaced`; may hold the gateway's.
        argv: the command; `.env` files are also looked for next to the scripts that it names.
    """
    warnings: list[str] = []
    routed = gateway_variables(environ)
    keys = {n for n in environ if is_provider_key(n) and environ[n].strip() and n not in routed}
    skipped = {SKIP_VARIABLE: environ.get(SKIP_VARIABLE, "")}
    retained = {name for name in keys & _RETAINED_KEYS if is_set_up({name: "set", **skipped})}
    if retained:
        warnings.append(
            f"model calls made with {join_names(retained)} are not counted if the client "
            "hard-codes its base URL; a dollar limit or --confine withholds such keys"
        )
    for platform, settings in platform_settings(environ).items():
        keys.difference_update(settings)
        warnings.append(
            f"calls to {platform} ({join_names(settings)}) bypass the gateway and are not counted "
            "or limited; use --confine to block them"
        )
    warnings += kept_key_warnings(keys - retained)
    remaining_bytes = _SCAN_BYTES_MAX
    for path in env_files(cwd, argv):
        try:
            data = read_regular_file(path, remaining_bytes)
        except OSError:
            continue  # the command cannot read it either
        remaining_bytes -= len(data or b"")
        if data is None:
            finding = UNCHECKED
        elif names := provider_variables(assigned_values(data), server_variables(environ)):
            finding = f"sets {join_names(names)}"
        else:
            continue
        warnings.append(
            f"{printable(str(path))} {finding}: a program that loads this file can bypass the "
            "gateway, even with --env-file if it overrides its environment or, like an MCP server, "
            "does not inherit it; --confine prevents the bypass"
        )
    return warnings


def kept_key_warnings(names: Collection[str]) -> list[str]:
    if not names:
        return []
    warning = (
        f"model calls made with {join_names(names)} bypass the gateway and are not counted or "
        "limited; use --confine to block them"
    )
    if "CODEX_API_KEY" in names:
        warning += f", or set OPENAI_API_KEY instead and run {RECIPE} PROMPT"
    return [warning]


def withheld_key_warnings(environ: Mapping[str, str]) -> list[str]:
    """Warns that provider keys are withheld from a sandbox that has network access.

    Covers only the keys that the gateway does not replace with its own key.

    Args:
        environ: the command's environment after `without_replaced`.
    """
    keys = {n for n in environ.keys() - _RETAINED_KEYS if is_provider_key(n) and environ[n].strip()}
    if not keys:
        return []
    return [f"provider keys are not passed to a sandbox with allowed hosts: {join_names(keys)}"]


def assigned_values(data: bytes) -> dict[str, str]:
    """Maps each variable that a `.env` file sets to the last value that the file gives it."""
    from maxwell.config.env_file import find_assignments

    lines = find_assignments(data.decode(detect_encoding(data), "replace"))
    return {line.name: line.value for line in lines if line.value and not line.is_comment}


def env_files(cwd: Path, argv: Sequence[str]) -> Iterator[Path]:
    """Yields a bounded number of `.env` files that a command is likely to load, each once.

    Only `_start_directories` are listed. In their ancestors, just `COMMON_ENV_FILES` are tried.
    """
    return islice(_env_files(cwd, argv), _FILES_MAX)


def _env_files(cwd: Path, argv: Sequence[str]) -> Iterator[Path]:
    starts = dict.fromkeys(_start_directories(cwd, argv))
    parents = dict.fromkeys(up for at in starts for up in islice(parents_of(at), _DIRECTORIES_MAX))
    seen: set[tuple[int, int]] = set()
    for directory in islice(starts | parents, _DIRECTORIES_MAX):
        names: set[str] = set(COMMON_ENV_FILES)
        if directory in starts:
            with suppress(OSError), os.scandir(directory) as entries:
                listed = (entry.name for entry in islice(entries, _ENTRIES_MAX))
                names.update(filter(ENV_FILE_NAME.fullmatch, listed))
        for name in sorted(names)[:_FILES_MAX]:
            if not os.access(path := f"{directory.rstrip('/')}/{name}", os.F_OK):
                continue  # This is several times as fast as an exception.
            with suppress(OSError):
                status = os.stat(path)
                identity = status.st_dev, status.st_ino
                is_loadable = stat.S_IFMT(status.st_mode) in {stat.S_IFREG, stat.S_IFIFO}
                if is_loadable and identity not in seen and not _NOT_LOADED.search(name):
                    seen.add(identity)
                    yield Path(path)


def _start_directories(cwd: Path, argv: Sequence[str]) -> Iterator[str]:
    """Yields the working directory and the directories of the scripts and modules in `argv`."""
    words = ["."]
    for argument in argv[:_ARGUMENTS_MAX]:
        if argument == "/bin/sh":  # It starts every judge, and its directory is slow to list.
            continue
        words += argument.split(maxsplit=_ARGUMENTS_MAX) if words[-1] == "-c" else [argument]
    for previous, word in zip(["", *words], words, strict=False):
        module = word.replace(".", "/")
        for name in (module, f"{module}.py") if previous == "-m" else (word,):
            with suppress(OSError, ValueError):  # most arguments are not paths
                path = os.path.join(cwd, name)
                is_directory = stat.S_ISDIR(os.stat(path).st_mode)
                yield real_path(path if is_directory else os.path.dirname(path))


def join_names(names: Iterable[str]) -> str:
    """Returns a sorted list of bounded length for a one-line message."""
    ordered = sorted(names)
    more = f" and {len(ordered) - _NAMES_SHOWN} more" if len(ordered) > _NAMES_SHOWN else ""
    return ", ".join(map(printable, ordered[:_NAMES_SHOWN])) + more


def printable(text: str) -> str:
    """Escapes text that could disturb a terminal."""
    return text if text.isprintable() else ascii(text)
