"""Selects the files to upload with a submission, and rejects local-only paths."""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from msgspec.structs import replace

from maxwell.config.job_options import FILE_KEYS
from maxwell.config.job_rules import requests_vm, runs_command
from maxwell.config.module_resolver import resolve_file, resolve_module
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Mapping

    from maxwell.records.api.models import Submission
    from maxwell.records.api.node_address import Address

RESOURCE_FILE_KEYS: Final = {
    "reward": ("file", "inputs", "prompts"),
    "model": ("onnx", "calibration"),
}
"""Keys of a fleet file's other tables whose values name files to upload."""
BLOCK_BYTES: Final = 1 << 18
_KIND: Final = re.compile(r"[a-z]{2,16}:")
"""Matches the prefix of names such as `samples:hello.wasm`, which each node resolves."""
_NODE_DIRECTORY_PREFIXES: Final = ("cache:", "pypi:")
_DIRECTORY_HINT: Final = (
    "upload a file with --input FILE:/guest/path, or mount cache:NAME or pypi:PACKAGE/NAME from "
    "the node"
)
_COMMAND_HINT: Final = (
    "pass `--workdir /remote/path`, such as /var/lib/maxwell-work on the node image; the command "
    "uses the programs and environment of the node's machine"
)
GRANT_HINT: Final = (
    "a remote grant holder can run only Wasm modules and commands with --vm, without mounted "
    "directories; for anything else, ask the node's owner"
)


class UploadFile(NamedTuple):
    """A local file to upload."""

    path: Path
    size: int

    def blocks(self) -> Generator[bytes]:
        """Yields the file in blocks; raises `ConfigError` (MX2022) if it was truncated."""
        left = self.size
        with self.path.open("rb") as file:
            while left:
                block = file.read(min(left, BLOCK_BYTES))
                if not block:
                    raise ConfigError(
                        f"{self.path} changed during the upload",
                        code="MX2022",
                        hint="submit the job again",
                    )
                left -= len(block)
                yield block


class UploadBundle(NamedTuple):
    """A submission and the files to upload with it."""

    work: Submission
    files: Mapping[str, UploadFile]
    """Files to upload before submitting, keyed by SHA-256."""


def uploads_directory(submission: Submission, address: Address) -> bool:
    """Returns whether a submission is a VM that needs a copy of the client's directory."""
    process = submission.process or {}
    if not address.requires_upload or submission.directory or "command" not in process:
        return False
    return requests_vm(process) and bool(address.grant or not process.get("folder"))


def pack(submission: Submission, *, is_away: bool, has_grant: bool = False) -> UploadBundle:
    """Collects the files that a submission needs, and maps their names to digests in its `files`.

    A module's `inputs` are uploaded to any node. A remote one (`is_away`) also needs the module,
    the standard input, or a fleet file and the files that it names. `has_grant` affects errors.

    Raises:
        ConfigError: MX2023 if a remote job needs a local directory, MX1101 if a file is missing.
    """
    files: dict[str, UploadFile] = {}
    digests: dict[str, str] = {}
    base = Path(submission.folder)
    is_batch = "count" in (submission.process or {})
    if is_away and is_batch:
        submission = _with_absolute_files(submission)
    processes = [submission.process] if submission.process is not None else []

    def add(name: str, path: Path) -> None:
        if name not in digests:
            digests[name], size = digest_and_size(path)
            files[digests[name]] = UploadFile(path, size)

    for file in submission.inputs.values():
        add(file, resolve_file(file, base))
    if not is_away:
        return UploadBundle(replace(submission, files=digests), files)
    fleet = submission.fleet
    if fleet is not None:
        from maxwell.config.parse import read_fleet

        path = base / fleet
        fleet = path.name
        tables = read_fleet(path)[0]
        processes = tables_of(tables, "process")
        add(fleet, path)
        base = path.resolve().parent
        for model in tables_of(tables, "model"):
            _check_source(model, fleet)
        for kind, keys in RESOURCE_FILE_KEYS.items():
            for name in (table.get(key) for table in tables_of(tables, kind) for key in keys):
                if isinstance(name, str) and not name.startswith("cache:"):
                    add(name, resolve_file(name, base))
    for process in processes:
        where = "" if fleet is None else f"{fleet}: process {process.get('name')!r}: "
        _check(process, where, has_grant=has_grant, has_directory=bool(submission.directory))
        for key in FILE_KEYS:
            name = process.get(key)
            if not isinstance(name, str):
                continue
            if key != "module" and not name.startswith("cache:"):
                add(name, resolve_file(name, base))
            elif name and _KIND.match(name) is None:
                add(name, resolve_module(name, base))
    if is_batch and submission.directory:  # Keep the directory's local path, for a retry.
        digests |= submission.files
    return UploadBundle(replace(submission, fleet=fleet, files=digests, folder="/"), files)


def _with_absolute_files(work: Submission) -> Submission:
    """Names a batch's files so that a retry finds them from any directory."""
    base, process = Path(work.folder), dict(work.process or {})
    for key in FILE_KEYS:
        name = process.get(key)
        if isinstance(name, str) and name and _KIND.match(name) is None:
            process[key] = str((resolve_module if key == "module" else resolve_file)(name, base))
    inputs = {guest: str(resolve_file(name, base)) for guest, name in work.inputs.items()}
    return replace(work, process=process, inputs=inputs)


def tables_of(tables: Mapping[str, object], kind: str) -> list[dict[str, object]]:
    """Returns a fleet file's tables of one kind, such as `[[process]]`, skipping malformed ones."""
    value = tables.get(kind)
    items = cast("list[object]", value) if isinstance(value, list) else []
    return [cast("dict[str, object]", one) for one in items if isinstance(one, dict)]


def _check_source(model: Mapping[str, object], fleet: str) -> None:
    """Rejects a checkpoint directory that exists only on the client."""
    source = model.get("source")
    if isinstance(source, str) and not source.startswith(("hf:", "/")):
        raise ConfigError(
            f"{fleet}: model {model.get('name')!r}: source: cannot upload the checkpoint directory "
            f"{source!r} to a remote node",
            code="MX2023",
            hint="use hf:OWNER/NAME, an absolute path on the node, or the digest of a model that "
            "is registered there",
        )


def _check(
    process: Mapping[str, object], where: str, *, has_grant: bool, has_directory: bool
) -> None:
    """Rejects directory settings that would be meaningless on a remote node."""
    dirs = process.get("dirs") or ()
    hosts = cast("dict[str, object]", dirs).values() if isinstance(dirs, dict) else dirs
    for entry in cast("Iterable[object]", hosts):
        host = cast("dict[str, object]", entry).get("host") if isinstance(entry, dict) else entry
        if isinstance(host, str) and not host.startswith(_NODE_DIRECTORY_PREFIXES):
            raise ConfigError(
                f"{where}{'dirs' if where else '--dir'}: cannot mount the local directory "
                f"{host!r} on a remote node",
                code="MX2023",
                hint=GRANT_HINT if has_grant else _DIRECTORY_HINT,
            )
    directory = "/" if has_directory else process.get("folder")
    if runs_command(process) and not (isinstance(directory, str) and os.path.isabs(directory)):
        if has_grant:
            raise ConfigError(
                f"{where}cannot run a command on a remote node with a grant",
                code="MX2023",
                hint=GRANT_HINT,
            )
        raise ConfigError(
            f"{where}a command on a remote node requires an absolute working directory on that "
            "node",
            code="MX2023",
            hint='set folder = "/remote/path"' if where else _COMMAND_HINT,
        )


def digest_and_size(path: Path) -> tuple[str, int]:
    try:
        with path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
            return digest, file.tell()
    except OSError as error:
        raise ConfigError(f"failed to read {path}: {error.strerror}", code="MX1101") from error
