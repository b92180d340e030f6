"""Caches a snapshot of each freshly booted machine, from which VMs start without booting.

A template contains no command, file or secret of any job.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm.channel import AgentChannel
from maxwell.runtimes.vm.checkpoint import (
    MANIFEST,
    VERSION,
    encode_json,
    verify_snapshot,
    write_manifest,
)
from maxwell.runtimes.vm.disk.blank import template_disk
from maxwell.runtimes.vm.monitors.base import BOOT_TIMEOUT_S
from maxwell.runtimes.vm.monitors.factory import create_monitor
from maxwell.runtimes.vm.spec import GuestCommand
from maxwell.runtimes.vm.storage import cached_digest, vm_directory
from maxwell.runtimes.vm.timeout import ActiveTimeout

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.runtimes.vm.spec import Machine, Progress

_TYPICAL_BYTES: Final = 100 << 20
_REVISION: Final = 2
"""Raise this to replace all templates after a change that leaves checkpoints usable. A template
keeps the processor features with which it booted."""
_NO_COMMAND: Final = GuestCommand(argv=(), environ={}, cwd="/", memory_max_bytes=0)


def template_path(machine: Machine) -> Path:
    backend = msgspec.structs.replace(machine.backend, fallback_reason="")
    identity = msgspec.structs.replace(machine, backend=backend, kernel="", initramfs="", root="")
    key = hashlib.sha256(encode_json([VERSION, _REVISION, identity])).hexdigest()[:16]
    return vm_directory() / "templates" / f"{machine.image_digest.partition(':')[2]}-{key}"


def ensure_template(machine: Machine, sandbox: Sequence[str], progress: Progress) -> Path:
    """Returns a verified template, booting the machine first if there is none.

    If `--image-cache-max` leaves no room for it, the path does not exist, and the VM boots.

    Raises:
        VmError: MX2100 if the machine does not boot; MX2105 if the template cannot be written.
    """
    path = template_path(machine)
    if _is_usable(path):
        return path
    from maxwell.runtimes.vm.images.cache import make_room_for_snapshot, trim_cache

    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with (path.parent / ".lock").open("wb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not _is_usable(path) and make_room_for_snapshot(_TYPICAL_BYTES):
                fault = "corrupt" if (path / MANIFEST).exists() else "rejected"
                problem = f"replacing a {fault}" if path.exists() else "creating a"
                cores = f"{machine.vcpus} core{'s' * (machine.vcpus > 1)}"
                progress(f"{problem} VM template with {machine.memory_mib} MiB and {cores}")
                _build(path, machine, sandbox)
                trim_cache()
    except OSError as error:
        raise VmError(
            f"failed to write a VM template to {path.parent}: {error.strerror}",
            code="MX2105",
            hint="free some disk space, or set MAXWELL_VM_DIR to another directory",
        ) from error
    return path


def discard_template(path: Path) -> None:
    """Marks a template that the monitor rejected, so that `ensure_template` replaces it.

    This takes no lock, because the calling runner can be frozen at any time.
    """
    with suppress(OSError):
        (path / MANIFEST).unlink()


def _is_usable(path: Path) -> bool:
    try:
        verify_snapshot(path, cached_digest)
    except VmError:
        return False
    with suppress(OSError):
        os.utime(path)
    return True


def _build(path: Path, machine: Machine, sandbox: Sequence[str]) -> None:
    """Boots and snapshots a machine. The caller holds the lock."""
    draft = path.with_name(".draft")
    for stale in (draft, path):
        shutil.rmtree(stale, ignore_errors=True)
    try:
        draft.mkdir(mode=0o700)
        with template_disk(draft, machine) as disk, create_monitor(machine, sandbox) as monitor:
            timeout = ActiveTimeout(BOOT_TIMEOUT_S, "boot")
            monitor.start(None, timeout, disk)
            channel = AgentChannel(monitor)
            channel.wake(timeout)
            channel.wait_until_awake(timeout)
            channel.quiesce()
            channel.wait_until_awake(timeout, is_awake=False)
            monitor.save(draft, timeout)
        write_manifest(draft, machine, _NO_COMMAND)
        draft.rename(path)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
