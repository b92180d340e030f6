"""Selects a VM job's monitor, such as QEMU, and checks that it can restore a peer's checkpoint."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import msgspec

from maxwell.errors import ConfigError, VmError
from maxwell.records.api.models import Submission

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.runtimes.vm.spec import Backend


async def backend_for(row: JobRow) -> Backend:
    """Returns the monitor that this node uses for a job. The first call may probe KVM.

    Raises:
        VmError: MX2101 if there is none.
    """
    from maxwell.runtimes.vm.monitors.selection import select_backend

    process = msgspec.json.decode(row.work, type=Submission).process or {}
    return await asyncio.to_thread(select_backend, emulate=bool(process.get("emulate")))


async def prepare_host(row: JobRow) -> None:
    """Checks the sandbox and the monitor, and downloads the guest kernel on first use.

    Raises:
        VmError: MX2101 or MX2104 if this node cannot run the VM.
    """
    from maxwell.runtimes.command.confine.probe import checked_bubblewrap
    from maxwell.runtimes.vm.images.boot_files import boot_files

    try:
        await asyncio.to_thread(checked_bubblewrap)
        await backend_for(row)
    except ConfigError as error:  # The node's configuration is wrong, not the job's.
        raise VmError(error.message, code="MX2101", hint=error.hint) from error
    await asyncio.to_thread(boot_files)


async def require_compatible(row: JobRow, source: Backend) -> None:
    """Raises MX2106 unless this node can restore a checkpoint that `source` wrote."""
    from maxwell.runtimes.vm.checkpoint import move_incompatibility

    if difference := move_incompatibility(source, await backend_for(row)):
        raise VmError(difference, code="MX2106")
