"""Starts a guest whose changes are written back, and makes those writes fail."""

from __future__ import annotations

from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement
from maxwell.runtimes.vm.files.shares import plan_shares
from support.vm_files import started_transfer


def start(work, *, limit_bytes=1_000, dirs=(), kept=()):
    return started_transfer(plan_shares(work, dirs, {}, Confinement(kept=kept)), limit_bytes)


def write_failure(transfer, stream) -> str:
    transfer.feed(stream)
    return transfer.take_failure()
