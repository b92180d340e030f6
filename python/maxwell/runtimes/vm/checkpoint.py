"""Reads and writes snapshot directories: templates, and checkpoints of running commands.

A snapshot is a flat, private directory. `manifest.json` lists the other files with their digests.
It is written last, so a directory without it is incomplete.

A checkpoint also has links to its VM's drives. They have no digests, so that the cost of a pause
does not depend on their size.

Version 1 checkpoints have no drives, and resume on their original virtual hardware with their files
in memory.

The agent's channel is drained before a snapshot, because data in the monitor's sockets would be
lost.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm.spec import DRIVES, GuestCommand, Machine
from maxwell.runtimes.vm.storage import file_digest
from maxwell.util.durability import sync_path

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.runtimes.vm.spec import Backend

VERSION: Final = 2
"""Covers the manifest, the session file, the virtual hardware and the agent protocol."""
MANIFEST: Final = "manifest.json"
SESSION: Final = "session"
"""The file that holds the runner's state."""
MANIFEST_BYTES_MAX: Final = 32 << 20
"""Linux limits a command line to a few MiB, and JSON escapes can make it six times as long."""
TSC_TOLERANCE_PPM: Final = 10_000
"""A guest cannot recalibrate its clock, so it runs fast or slow by up to this much after a move."""
_FILE_NAME: Final = re.compile(r"[a-z]{1,32}")


class SnapshotFile(msgspec.Struct, frozen=True):
    """The expected size and digest of a file."""

    size_bytes: int
    digest: str


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a snapshot. The paths in `machine` are those of the node that wrote it."""

    version: int
    machine: Machine
    files: dict[str, SnapshotFile]
    command: GuestCommand
    """The command as it was started; empty in a template."""
    drives: dict[str, int] = {}
    """The size of each drive, including its holes."""

    @property
    def size_bytes(self) -> int:
        return sum(file.size_bytes for file in self.files.values())


def encode_json(value: object) -> bytes:
    """Encodes a record, including strings that are not valid Unicode, such as file names."""
    return json.dumps(msgspec.to_builtins(value), sort_keys=True).encode()


def write_manifest(directory: Path, machine: Machine, command: GuestCommand) -> Manifest:
    """Completes a snapshot: syncs its files, drops them from the page cache and lists them.

    Raises:
        OSError: a file could not be written.
    """
    files: dict[str, SnapshotFile] = {}
    drives: dict[str, int] = {}
    for path in sorted(directory.iterdir()):
        if path.name in DRIVES:
            drives[path.name] = path.stat().st_size
            sync_path(path)
            continue
        files[path.name] = SnapshotFile(path.stat().st_size, file_digest(path))
        sync_path(path, drop_cache=bool(command.argv))
    manifest = Manifest(
        version=VERSION, machine=machine, files=files, command=command, drives=drives
    )
    draft = directory / f"{MANIFEST}.draft"
    draft.write_bytes(encode_json(manifest))
    sync_path(draft)
    draft.rename(directory / MANIFEST)
    sync_path(directory)
    sync_path(directory.parent)
    return manifest


def read_manifest(directory: Path) -> Manifest:
    """Reads a snapshot's manifest without verifying its files.

    Raises:
        VmError: MX2105 if it is missing or corrupt; MX2106 if a newer release wrote it.
    """
    try:
        with (directory / MANIFEST).open("rb") as file:
            data = json.loads(file.read(MANIFEST_BYTES_MAX))
        version = msgspec.convert(data, _Versioned).version
        if version > VERSION:
            raise VmError(
                f"the VM snapshot has version {version}; this release reads up to {VERSION}",
                code="MX2106",
                hint="upgrade Maxwell on this node",
            )
        manifest = msgspec.convert(data, Manifest)
    except OSError as error:
        raise corrupt_snapshot(directory, f"{MANIFEST}: {error.strerror}") from error
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise corrupt_snapshot(directory, f"{MANIFEST}: {error}") from error
    names = [*manifest.files, *manifest.drives]
    if not manifest.files or not all(map(_FILE_NAME.fullmatch, names)):
        raise corrupt_snapshot(directory, f"{MANIFEST} has an invalid list of files")
    return manifest


class _Versioned(msgspec.Struct):
    version: int


def verify_snapshot(directory: Path, digest: Callable[[Path], str] = file_digest) -> Manifest:
    """Reads a snapshot's manifest and checks every file against it.

    Raises:
        VmError: MX2105 or MX2106, as `read_manifest`.
    """
    manifest = read_manifest(directory)
    for name, size_bytes in manifest.drives.items():
        if not (directory / name).is_file() or (directory / name).stat().st_size != size_bytes:
            raise corrupt_snapshot(directory, f"the file {name} is missing or has the wrong size")
    for name, expected in manifest.files.items():
        path = directory / name
        try:
            if path.stat().st_size != expected.size_bytes or digest(path) != expected.digest:
                raise corrupt_snapshot(directory, f"the file {name} does not match its digest")
        except OSError as error:
            raise corrupt_snapshot(directory, f"{name}: {error.strerror}") from error
    return manifest


def corrupt_snapshot(directory: Path, reason: str) -> VmError:
    return VmError(
        f"the VM snapshot in {directory} is corrupt: {reason}",
        code="MX2105",
        hint="check the disk, and start the job again",
    )


def incompatibility(snapshot: Backend, host: Backend) -> str:
    """Returns why a snapshot cannot be restored with the host's monitor, or `""` if it can."""
    names = [
        f"{backend.monitor} {'.'.join(backend.version.split('.')[:2])} ({backend.accelerator})"
        for backend in (snapshot, host)
    ]
    if names[0] != names[1]:
        return f"the snapshot needs {names[0]}, but the node has {names[1]}"
    if snapshot.cpu != host.cpu:
        return f"the snapshot needs the processor {snapshot.cpu}, but the node has {host.cpu}"
    if abs(snapshot.tsc_khz - host.tsc_khz) * 1_000_000 > TSC_TOLERANCE_PPM * host.tsc_khz:
        rates = snapshot.tsc_khz // 1_000, host.tsc_khz // 1_000
        return f"the snapshot needs a {rates[0]} MHz processor clock, but the node has {rates[1]}"
    return ""


def move_incompatibility(source: Backend, host: Backend) -> str:
    """Extends `incompatibility` for a VM that can stay where it is.

    An older KVM may reject the state that a newer one saved. A node still tries to restore its own
    checkpoints after any change of kernel, because refusing would lose them for certain.
    """
    if reason := incompatibility(source, host):
        return reason
    saved, here = ([*map(int, re.findall(r"\d{1,9}", x.host_kernel)[:2])] for x in (source, host))
    if here and here < saved:
        return f"the snapshot needs Linux {source.host_kernel}, but the node has {host.host_kernel}"
    return ""
