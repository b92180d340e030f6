"""Computes the cache key of the trial run that measures a reward's cost per result.

The key covers the configuration, the module digest, and the size and mtime of input files: reward
data, models, resolver code, read-only directories and files named in arguments. Other files in
writable directories, and files that the trial writes, are excluded because they change with every
run.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Final

from maxwell.config.module_resolver import resolve_file, resolve_module
from maxwell.engine.core.temp_dirs import encode_sorted_json
from maxwell.engine.drivers.wasm.write_back import UNTOUCHED_NS
from maxwell.errors import ModuleError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from maxwell.config import DirConfig, FleetConfig, JobRequest, ProcessConfig, RewardConfig

FINGERPRINT_FILES_MAX: Final = 4_096
"""Maximum number of files fingerprinted per directory."""
_SCRIPTS: Final = frozenset({".js", ".lua", ".mjs", ".php", ".pl", ".py", ".rb"})
"""Extensions of scripts, which may import sibling files."""
_WORK_FIELDS: Final = (
    "name", "module", "args", "env", "dirs", "stdin", "stdin_data", "rewards", "requests", "models",
    "memory_max_bytes",
)  # fmt: skip
"""The fields that affect what a module computes, and not only its billing and scheduling."""


def trial_key(fleet: FleetConfig, reward: RewardConfig, worker: ProcessConfig) -> str:
    """Returns a pricing trial's cache key, covering the process, its rewards and their files."""
    module = resolve_module(worker.module, fleet.base_dir)
    with module.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    process = {field: getattr(worker, field) for field in _WORK_FIELDS}
    rewards = [
        (r.name, r.resolver, r.options, _fingerprint(_resolver_files(r, fleet.base_dir)))
        for r in fleet.rewards
        if r.name in worker.rewards
    ]
    directories = [_fingerprint(_walk(d.host)) for d in worker.dirs if d.read_only]
    if worker.stdin is not None:
        directories.append(_fingerprint([worker.stdin]))
    node = (fleet.node.deterministic, fleet.node.quantum_fuel, fleet.node.slice_quanta)
    node += ("timed",) if fleet.node.metering == "timed" else ()
    models = [
        (model, _fingerprint(_resolve_files((model.onnx, model.calibration), fleet.base_dir)))
        for model in fleet.models
    ]
    parts = (reward.name, digest, process, rewards, directories, node, models)
    return encode_sorted_json(parts).decode()


class TrialInputs:
    """Tracks the files named in the trial process's arguments.

    For a script, the files of the same type in its directory are tracked too.

    Files that the trial writes are outputs and are excluded. Paths are stored as short hashes so
    that thousands fit in a cache record.
    """

    def __init__(self, worker: ProcessConfig) -> None:
        self._dirs = worker.dirs
        self._signatures = {
            _path_hash(file): (file, _file_signature(file)) for file in _argument_files(worker)
        }

    def fingerprint(self, written: Collection[str] = ()) -> str:
        """Returns a fingerprint of the input files, excluding those in `written`."""
        return _digest(
            signature
            for path_hash, (_, signature) in self._signatures.items()
            if path_hash not in written
        )

    def written(self, copies: Iterable[DirConfig]) -> tuple[str, ...]:
        """Returns the path hashes of the tracked files that the trial modified.

        `copies` are the trial's private copies of the process's directories.
        """
        copy_paths = dict(zip((d.host for d in self._dirs), (d.host for d in copies), strict=True))
        return tuple(
            path_hash
            for path_hash, (file, _) in self._signatures.items()
            for directory, copy in copy_paths.items()
            if copy != directory and file.is_relative_to(directory)
            if not _is_untouched(copy / file.relative_to(directory))
        )


def _argument_files(worker: JobRequest) -> dict[Path, None]:
    """Returns the host files that arguments such as `--in=/data/x` name, as an ordered set."""
    found: dict[Path, None] = {}
    for argument in worker.args:
        guest = PurePosixPath("/", argument.rpartition("=")[2])
        for directory in worker.dirs:
            mount_point = PurePosixPath("/", directory.guest)
            if "\0" in argument or not guest.is_relative_to(mount_point):
                continue
            file = directory.host / guest.relative_to(mount_point)
            with suppress(OSError):  # such as a name that is too long
                if file.is_file():
                    found[file] = None
                    siblings = _walk(file.parent) if file.suffix in _SCRIPTS else []
                    found |= dict.fromkeys(path for path in siblings if path.suffix == file.suffix)
    return dict(islice(found.items(), FINGERPRINT_FILES_MAX))


def _fingerprint(files: Iterable[Path]) -> str:
    return _digest(map(_file_signature, files))


def _digest(signatures: Iterable[str]) -> str:
    text = "\n".join(filter(None, signatures)).encode("utf-8", "surrogateescape")
    return hashlib.sha256(text).hexdigest() if text else ""


def _file_signature(file: Path) -> str:
    with suppress(OSError):
        status = file.stat()
        return f"{file}:{status.st_size}:{status.st_mtime_ns}"
    return ""


def _path_hash(file: Path) -> str:
    return hashlib.sha256(os.fsencode(file)).hexdigest()[:8]


def _is_untouched(copy: Path) -> bool:
    with suppress(OSError):
        return copy.stat().st_mtime_ns == UNTOUCHED_NS
    return False


def _resolver_files(reward: RewardConfig, base_dir: Path) -> list[Path]:
    """Returns the data files or Python sources that a reward's resolver depends on."""
    if not reward.resolver.startswith("python:"):
        options = reward.options
        return _resolve_files((str(options.get(key, "")) for key in ("file", "inputs")), base_dir)
    module = base_dir.joinpath(*reward.resolver.split(":")[1].split("."))
    directory = module if module.is_dir() else module.parent
    if not directory.is_dir():
        return []
    return sorted({*base_dir.glob("*.py"), *directory.glob("*.py")})


def _resolve_files(names: Iterable[str], base_dir: Path) -> list[Path]:
    files: list[Path] = []
    for name in filter(None, names):
        with suppress(ModuleError):  # reported when the run starts
            files.append(resolve_file(name, base_dir))
    return files


def _walk(directory: Path) -> list[Path]:
    found: list[Path] = []
    for root, directories, names in os.walk(directory):
        directories.sort()
        found += [Path(root, name) for name in sorted(names)]
        if len(found) >= FINGERPRINT_FILES_MAX:
            break
    return found[:FINGERPRINT_FILES_MAX]
