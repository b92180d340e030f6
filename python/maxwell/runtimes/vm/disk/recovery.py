"""Copies back the files on the disk of a VM that has ended.

The host must not parse a file system that a guest has written, so a new VM mounts it. That VM runs
only the agent, and is trusted no more than the first.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from contextlib import ExitStack, closing, suppress
from typing import TYPE_CHECKING, Final, NamedTuple, NoReturn

import msgspec

from maxwell.energy.cgroup_limits import physical_memory_bytes
from maxwell.errors import VmError
from maxwell.runtimes.command.confine.probe import checked_bubblewrap
from maxwell.runtimes.vm.channel import AgentChannel
from maxwell.runtimes.vm.disk.base_image import write_base
from maxwell.runtimes.vm.disk.directory import content_bytes_max, is_consistent, load_shares
from maxwell.runtimes.vm.endpoints import Files
from maxwell.runtimes.vm.files.transfer import FileTransfer
from maxwell.runtimes.vm.images.boot_files import boot_files
from maxwell.runtimes.vm.monitors.base import BOOT_TIMEOUT_S
from maxwell.runtimes.vm.monitors.factory import create_monitor
from maxwell.runtimes.vm.monitors.selection import select_backend
from maxwell.runtimes.vm.protocol import FILES, Kind, printable
from maxwell.runtimes.vm.spec import BASE, DISK, Share
from maxwell.runtimes.vm.streams import Streams, StreamState
from maxwell.runtimes.vm.timeout import STEP_S, ActiveTimeout

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.runtimes.vm.files.change_applier import Missing
    from maxwell.runtimes.vm.monitors.base import Monitor
    from maxwell.runtimes.vm.spec import Progress

_MEMORY_MIB: Final = 512
_LARGE_MEMORY_MIB: Final = 1_536
"""The agent needs about 500 bytes for each changed entry."""
_LARGE_DISK_BYTES: Final = 96 << 20
"""A disk with less data has under 400,000 inodes."""
_BYTES_PER_S_MIN: Final = 4 << 20
"""The slowest scan of full drives that does not time out."""


class Recovery(NamedTuple):
    """The result of `recover`."""

    warnings: list[str]
    failure: str
    """Why some changes are still missing; empty if all have arrived."""
    missing: Missing
    is_consistent: bool
    """Whether the files are known to be whole. If not, no host file was replaced or deleted."""


def recover(
    directory: Path,
    *,
    target: str | None = None,
    is_sandbox: bool = False,
    emulate: bool = False,
    progress: Progress | None = None,
) -> Recovery:
    """Applies all changes on a disk to the host. Files that have arrived before are no conflicts.

    A crash leaves files empty, truncated or filled with zeros, and nothing shows which. Unless the
    disk was flushed after its command ended, changed files are saved beside the host's versions.

    Args:
        directory: a disk directory. A checkpoint that shares its disk must not resume afterwards.
        target: an existing directory to use instead of the VM's working directory.
        is_sandbox: whether to copy the changes to the image, instead of shares, to `target`.
        emulate: whether to avoid KVM.
        progress: receives a description of each slow step.

    Raises:
        VmError: MX2105 if the directory is corrupt or in use; MX2100 if the VM does not start.
    """
    with ExitStack() as stack:
        try:
            lock = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, lock)
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if is_sandbox:
                empty = stack.enter_context(tempfile.TemporaryDirectory())
                shares, state = [Share(host=empty, guest="/sandbox")], b""
                write_base(directory / BASE, shares, (0, 0))
            else:
                shares, state = load_shares(directory)
            content_bytes = content_bytes_max(directory)
        except BlockingIOError as error:
            raise _unusable(directory, "it is in use", "wait until its VM has ended") from error
        except (OSError, ValueError) as error:
            raise _unusable(directory, str(error), "run the job again") from error
        if target is not None:
            shares = _moved(shares, os.path.realpath(target))
        # Hard links and sparse files arrive as full copies, so they can exceed the drives.
        limit_bytes = content_bytes + _free_bytes(shares)
        is_whole = is_consistent(directory)
        transfer = FileTransfer(
            shares, limit_bytes, state, is_recovery=True, is_consistent=is_whole
        )
        stack.enter_context(closing(transfer))
        machine = boot_files(progress).machine(
            select_backend(emulate=emulate, progress=progress),
            memory_mib=_memory_mib(directory),
            disk_bytes=(directory / DISK).stat().st_size,
        )
        mode = f"maxwell_recovery={'root' if is_sandbox else 1}"
        monitor = create_monitor(machine, checked_bubblewrap(), mode)
        timeout_s = BOOT_TIMEOUT_S + content_bytes // _BYTES_PER_S_MIN
        timeout = ActiveTimeout(timeout_s, "copy its files")
        stack.enter_context(monitor).start(None, timeout, directory.absolute())
        try:
            _copy_back(monitor, transfer, timeout)
            failure = transfer.take_failure()
        except VmError as error:
            failure = error.message
        return Recovery(transfer.take_warnings(), failure, transfer.missing(), is_whole)


def _free_bytes(shares: list[Share]) -> int:
    largest = 0
    for share in shares:
        if not share.read_only:
            with suppress(OSError):
                largest = max(largest, shutil.disk_usage(share.host).free)
    return largest


def _memory_mib(directory: Path) -> int:
    if (directory / DISK).stat().st_blocks * 512 < _LARGE_DISK_BYTES:
        return _MEMORY_MIB
    host_mib = physical_memory_bytes() >> 20
    return _LARGE_MEMORY_MIB if host_mib > _LARGE_MEMORY_MIB else _MEMORY_MIB


def _moved(shares: list[Share], target: str) -> list[Share]:
    """Gives the working directory, and the paths that are protected in it, another host path."""
    first = shares[0]

    def move(path: str) -> str:
        return os.path.join(target, os.path.relpath(path, first.host))

    excluded, protected = tuple(map(move, first.excluded)), tuple(map(move, first.protected))
    replaced = tuple((move(path), content) for path, content in first.replaced)
    moved = msgspec.structs.replace(
        first,
        host=target,
        excluded=excluded,
        protected=protected,
        replaced=replaced,
        has_quota=False,
    )
    if target != first.host and any(share.host == target for share in shares):
        raise VmError(
            f"cannot recover the working directory into {target}, which the VM also used",
            code="MX2107",
            hint="choose a new directory",
        )
    return [moved if share.host == first.host else share for share in shares]


def _copy_back(monitor: Monitor, transfer: FileTransfer, timeout: ActiveTimeout) -> None:
    def fail(error: VmError) -> NoReturn:
        raise error

    channel = AgentChannel(monitor)
    channel.wake(timeout)
    channel.wait_until_awake(timeout)
    streams = Streams(channel.send)
    streams.add(FILES, Files(transfer, transfer.outgoing(), fail), StreamState())
    channel.send(Kind.SYNC)
    while not transfer.completed:
        is_busy = any(streams.interests(may_read=channel.has_room))
        monitor.process.wait_for(timeout, channel.interest(), 0 if is_busy else STEP_S)
        for frame in channel.exchange():
            if frame.kind is Kind.FILES_FAILED:
                raise VmError(f"failed to copy files out of the VM: {printable(frame.payload)}")
            streams.receive(frame)
            if frame.kind is Kind.DATA and frame.payload:
                timeout.restart()
        streams.serve({None}, {None}, may_read=channel.has_room)


def _unusable(directory: Path, reason: str, hint: str) -> VmError:
    return VmError(f"cannot recover the disk in {directory}: {reason}", code="MX2105", hint=hint)
