"""Masks provider keys in the `.env` and agent settings files that a confined command can read.

Each such file is covered by a read-only copy inside the sandbox. The real file is not modified.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from maxwell.config.env_file import find_assignments
from maxwell.errors import ConfigError
from maxwell.gateway.engine.bypass.agent_settings import PROJECT_FILES, SettingsFile, find_settings
from maxwell.gateway.engine.bypass.bypass_detection import (
    COMMON_ENV_FILES,
    ENV_FILE_NAME,
    detect_encoding,
    is_provider_key,
    provider_variables,
    read_regular_file,
)
from maxwell.gateway.shared.providers import SERVERS_VARIABLE, server_variables
from maxwell.util.path_text import once_per_pass, parents_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from maxwell.config.env_file import Assignment

ENTRIES_MAX: Final = 50_000
"""Limit on directory entries searched below the working directory, breadth first."""
DIRECTORY_ENTRIES_MAX: Final = 10_000
"""Limit on entries searched per directory, so one large directory cannot use up `ENTRIES_MAX`."""
DIRECTORIES_MAX: Final = 2_000
FILES_MAX: Final = 2_000
SCAN_BYTES_MAX: Final = 256 << 10
"""Limit on total bytes parsed, since parsing blocks the event loop. Further files are hidden."""
MASKED_FILES_MAX: Final = 256
"""Limit on masked files. Each needs a mount and, at startup, two file descriptors."""
SKIPPED_DIRECTORIES: Final = frozenset({".git", "__pycache__", "node_modules", "site-packages"})
_SETTINGS: Final = {f"/{f.path}": f for f in PROJECT_FILES if not f.path.endswith(".env")}
_SETTINGS_SUFFIXES: Final = tuple(_SETTINGS)
_UNCHECKED: Final = b"# Hidden by maxwell --confine: too large, or not a readable text file.\n"
_ADDRESS: Final = re.compile(r"_(?:URL|BASE|ENDPOINT|HOST)$")
_ROLE: Final = re.compile(r"(?:_(?:API|AUTH|BASE))?_(?:KEY|TOKEN|URL|BASE|ENDPOINT|HOST)$")
_REFERENCE: Final = re.compile(r"\$\{?(\w+)")
_EMBEDDED_SECRETS_MAX: Final = 100
"""Limit on API keys searched for inside other values; each search scans the whole file."""
_SECRET_LENGTH_MIN: Final = 16
"""Minimum length of an API key that is also masked where it appears in other values.

A shorter key, such as `ollama`, is a placeholder that other settings may equal by chance.
"""


class FileLayout(Protocol):
    """The host files that a sandbox or a VM can see. `MountPlan` documents the members."""

    cwd: Path
    directories: tuple[Path, ...]
    files: list[bytes]

    def is_visible(self, path: Path) -> bool: ...
    def follow(self, path: Path) -> Path: ...
    def replace(self, path: Path, content: bytes) -> None: ...


def mask_env_files(mounts: FileLayout, explicit: Sequence[str], gateway: Mapping[str, str]) -> None:
    """Covers every visible `.env` or settings file that has provider settings with a masked copy.

    Args:
        mounts: the sandbox's file system, with all other rules already added.
        explicit: further files to mask, whatever their names.
        gateway: the gateway's variables; empty when there is no gateway.

    Raises:
        ConfigError: MX1060 when there are too many files to mask.
    """
    explicit_paths = [Path(os.path.realpath(path)) for path in explicit]
    targets = {path: path for path in explicit_paths if mounts.is_visible(path)}
    candidates = chain.from_iterable(map(_find_env_files, mounts.directories))
    found = list(islice(candidates, FILES_MAX + 1))
    if len(found) > FILES_MAX:
        raise _limit_error(mounts.cwd, f"{FILES_MAX:,} .env files")
    settings: dict[Path, SettingsFile] = {}
    for path in found:
        real = Path(os.path.realpath(path))
        if file := settings_file(path):
            settings[real] = file
        if mounts.is_visible(real):
            targets[real] = real
        elif real in explicit_paths and mounts.is_visible(path):
            # Other links out of the sandbox stay dangling: an earlier run may have created them.
            targets[mounts.follow(path)] = real
    remaining_bytes = SCAN_BYTES_MAX
    for path, real in targets.items():
        if not os.path.exists(path) or os.path.isdir(path):
            continue
        try:
            # Another job in this directory may have redirected the path since it was checked.
            data = read_regular_file(real, remaining_bytes, is_resolved=True)
        except OSError:
            data = None  # the command could make it readable with chmod
        remaining_bytes -= len(data or b"")
        if data is None:
            masked = _UNCHECKED
        elif real in settings and real not in explicit_paths:
            masked = mask_settings(data, settings[real], gateway)
        else:
            masked = mask(data, gateway)
        if masked != data or not mounts.is_visible(path):
            mounts.replace(path, masked)
        if len(mounts.files) > MASKED_FILES_MAX:
            raise _limit_error(mounts.cwd, f"{MASKED_FILES_MAX} .env files to mask")


def settings_file(path: Path) -> SettingsFile | None:
    """Returns the kind of agent settings that a file has, if any."""
    return next((file for end, file in _SETTINGS.items() if str(path).endswith(end)), None)


def _limit_error(cwd: Path, files: str) -> ConfigError:
    return ConfigError(
        f"failed to create the sandbox in {cwd}: found more than {files}",
        code="MX1060",
        hint="run the command from a subdirectory that contains only the files it needs",
    )


def mask(data: bytes, gateway: Mapping[str, str]) -> bytes:
    """Replaces provider variables with the gateway's values, or blanks them.

    All other bytes are preserved, including the encoding and the line endings.
    """
    encoding = detect_encoding(data)
    errors = "surrogateescape" if encoding == "utf-8" else "replace"
    text = data.decode(encoding, errors)
    if "\0" in text:
        return _UNCHECKED
    lines = list(find_assignments(text))
    replacements, secrets = _replacements(lines, gateway)
    parts: list[str] = []
    position = 0
    for line in lines:
        start, end = line.span
        if line.name not in replacements or (line.is_comment and _ADDRESS.search(line.name)):
            continue
        if start >= position:
            value = "" if line.is_comment else replacements[line.name]
            parts += text[position:start], value, " " if text.startswith("#", end) else ""
        position = max(position, end)
    return _mask_copies("".join([*parts, text[position:]]), secrets).encode(encoding, errors)


def mask_settings(data: bytes, file: SettingsFile, gateway: Mapping[str, str]) -> bytes:
    """Does the same as `mask` for an agent's settings file."""
    encoding = detect_encoding(data)
    errors = "surrogateescape" if encoding == "utf-8" else "replace"
    text = data.decode(encoding, errors)
    aliases = {_alias_key(name): value for name, value in gateway.items()}
    secrets: dict[str, str] = {}
    parts: list[str] = []
    position = 0
    servers = server_variables(gateway)
    for _, variable, (start, end) in find_settings(text, file, servers):
        if variable:
            value = gateway.get(variable) or aliases.get(_alias_key(variable), "")
            parts += text[position:start], value
            position = end
            if is_provider_key(variable, servers) and end - start >= _SECRET_LENGTH_MIN:
                secrets[text[start:end]] = value
    if not parts:
        return data
    return _mask_copies("".join([*parts, text[position:]]), secrets).encode(encoding, errors)


def _mask_copies(text: str, secrets: Mapping[str, str]) -> str:
    """Masks keys that are also part of another value, such as a header or a URL."""
    for secret in sorted(secrets, key=len, reverse=True)[:_EMBEDDED_SECRETS_MAX]:
        text = text.replace(secret, secrets[secret])
    return text


def _replacements(
    lines: Sequence[Assignment], gateway: Mapping[str, str]
) -> tuple[dict[str, str], dict[str, str]]:
    """Returns the masked values in two maps: by variable name, and by the original API key."""
    values: dict[str, list[str]] = {}
    for line in lines:
        values.setdefault(line.name, []).append(line.value)
    aliases = {_alias_key(name): value for name, value in gateway.items()}
    named = [gateway.get(SERVERS_VARIABLE, ""), *values.get(SERVERS_VARIABLE, ())]
    servers = server_variables({SERVERS_VARIABLE: ",".join(named)})
    replacements = {
        name: gateway.get(name.upper()) or aliases.get(_alias_key(name), "")
        for name in sorted(provider_variables(values, servers))
    }
    secrets: dict[str, str] = {}
    keys = [name for name in replacements if is_provider_key(name, servers)]
    for name in keys:  # grows as references are followed
        for value in values[name]:
            if len(value) >= _SECRET_LENGTH_MIN:
                secrets[value] = replacements[name]
            for source in _REFERENCE.findall(value):
                if source in values and source not in replacements:
                    replacements[source] = replacements[name]
                    keys.append(source)
    copies = {line.name: secrets[line.value] for line in lines if line.value in secrets}
    return copies | replacements, secrets


def _alias_key(name: str) -> tuple[str, bool]:
    """Returns the same value for synonyms such as `OPENAI_API_BASE` and `OPENAI_BASE_URL`."""
    return _ROLE.sub("", name.upper()), bool(_ADDRESS.search(name.upper()))


def _find_env_files(cwd: Path) -> Iterator[Path]:
    """Yields `.env` and settings files in and around a directory, nearest first."""
    for directory in (str(cwd), *parents_of(str(cwd))):
        yield from _common_env_files(directory)
    yield from _existing(f"{cwd}{end}" for end in _SETTINGS)
    yield from find_files(cwd, _is_env_file)


def _is_env_file(entry: os.DirEntry[str]) -> bool:
    return bool(ENV_FILE_NAME.fullmatch(entry.name)) or entry.path.endswith(_SETTINGS_SUFFIXES)


def find_files(cwd: Path, is_match: Callable[[os.DirEntry[str]], bool]) -> Iterator[Path]:
    """Yields the matching files and `SKIPPED_DIRECTORIES` below a directory, nearest first.

    A directory that is too large to list also yields its usual `.env` files.
    """
    remaining = ENTRIES_MAX
    queue = [str(cwd)]
    for directory in islice(queue, DIRECTORIES_MAX):  # grows as subdirectories are found
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in islice(entries, min(remaining, DIRECTORY_ENTRIES_MAX)):
                remaining -= 1
                if entry.is_dir(follow_symlinks=False) and entry.name not in SKIPPED_DIRECTORIES:
                    queue.append(entry.path)
                elif is_match(entry):
                    yield Path(entry.path)
            if next(entries, None) is not None:
                yield from _common_env_files(directory)


@once_per_pass
def _common_env_files(directory: str) -> tuple[Path, ...]:
    return tuple(_existing(f"{directory.rstrip('/')}/{name}" for name in COMMON_ENV_FILES))


def _existing(paths: Iterable[str]) -> Iterator[Path]:
    return (Path(path) for path in paths if os.access(path, os.F_OK))
