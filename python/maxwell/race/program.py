"""Identifies the code and the variables of a trial, so that `--resume` ranks only one program.

A trial's *own* code may be its work, so it is read when an attempt ends. That is any compiled
program, and all code in a `--workdir` with placeholders. The rest is *shared*, and is read when an
attempt starts.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.batch.code_digests import file_digest
from maxwell.batch.core.versions import ENV_FILE
from maxwell.batch.loaded_settings import loads_settings
from maxwell.batch.submission import without_secrets
from maxwell.runtimes.command.named_code import named_code
from maxwell.runtimes.command.own_files.named_paths import paths_of_code
from maxwell.runtimes.command.python_modules import cached_per_file

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.race.grid import TrialSpec

_ELF_MAGIC: Final = b"\x7fELF"
_digest: Final = cached_per_file(lambda path: file_digest(str(path)))


class Code(msgspec.Struct, frozen=True, omit_defaults=True):
    """The SHA-256 of files by their paths, which are relative if in the trial's directory."""

    command: dict[str, str] = {}
    judge: dict[str, str] = {}


def shared_code(spec: TrialSpec) -> Code:
    # A judge's file that has a placeholder in its name is the trial's work.
    return _code(spec, spec.template.judge, is_own=False)


def own_code(spec: TrialSpec) -> Code:
    return _code(spec, spec.judge, is_own=True)


def variable_digests(spec: TrialSpec) -> dict[str, str]:
    """Returns the SHA-256 of each value. As in a batch, secrets and `PATH` do not count."""
    return {
        name: hashlib.sha256(os.fsencode(value)).hexdigest()
        for name, value in without_secrets(spec.env).items()
        if name != "PATH" and name.isprintable()
    }


def edited_files(spec: TrialSpec, digests: dict[str, str]) -> list[str]:
    folder = _folder(spec)
    return [name for name, digest in digests.items() if _digest(folder / name) != digest]


def _code(spec: TrialSpec, judge: str | None, *, is_own: bool) -> Code:
    folder, env = _folder(spec), {**os.environ, **spec.env}

    def digests(words: Sequence[str]) -> dict[str, str]:
        paths = named_code(words, folder, env)
        if loads_settings(paths_of_code(paths)):
            paths += sorted({folder / ENV_FILE, *(path.with_name(ENV_FILE) for path in paths)})
        found: dict[str, str] = {}
        for path in paths:
            is_inside = path.is_relative_to(folder)
            name = str(path.relative_to(folder) if is_inside else path)
            may_be_work = (is_inside and _has_own_directory(spec)) or _is_compiled(path)
            if is_own == may_be_work and name.isprintable():
                found[name] = _digest(path)
        return found

    argv = spec.template.fill(spec.number, spec.parameters).argv  # Even if only its judge runs.
    return Code(digests(argv), digests(["sh", "-c", judge]) if judge else {})


def _is_compiled(path: Path) -> bool:
    with suppress(OSError), open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        return file.read(len(_ELF_MAGIC)) == _ELF_MAGIC
    return False


def _has_own_directory(spec: TrialSpec) -> bool:
    return spec.directory != spec.template.directory


def _folder(spec: TrialSpec) -> Path:
    return Path(os.path.abspath(spec.directory or "."))
