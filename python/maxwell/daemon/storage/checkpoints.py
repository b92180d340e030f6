"""Stores what a VM needs to continue after a restart of the daemon.

The checkpoint is a directory in the state directory. The process's row in the database refers to
it, and has the balance and the bill so far.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.engine.core.vm_status import Continuation
from maxwell.records.job_usage import NO_USAGE

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.run_metrics import ProcessRecord

CHECKPOINTS_DIR: Final = "checkpoints"
CLUSTER_CHECKPOINTS_DIR: Final = "cluster.checkpoints"
"""The directory, in the state directory, for the checkpoints that the cluster owns."""
_CUMULATIVE_FIELDS: Final = (
    *("energy_uj", "uncollected_uj", "paid_credits", "earned_credits", "rent_credits"),
    *("tax_credits", "premium_credits", "erased_bits", "freed_bits", "memory_byte_ns", "results"),
    *("bits_q32", "beliefs", "beliefs_refused", "information_credits", "stake_lost_credits"),
    *("slices", "cpu_ns", "stdout_bytes", "requests", "request_credits", "inferences", "macs"),
    *("inference_uj", "proof_uj", "claims_paid", "claims_refused"),
)


def total_record(record: ProcessRecord, earlier: ProcessRecord | None) -> ProcessRecord:
    """Returns a VM's record with its usage in earlier boots added, for its bill.

    The ledger, the receipts and the usage report count each boot separately.
    """
    if earlier is None:
        return record
    return replace(
        record,
        **{name: getattr(earlier, name) + getattr(record, name) for name in _CUMULATIVE_FIELDS},
        memory_bytes_max=max(earlier.memory_bytes_max, record.memory_bytes_max),
        born_ns=record.born_ns - (earlier.died_ns - earlier.born_ns),
        models=NO_USAGE.plus(0, (*earlier.models, *record.models)).models,
        prior=earlier.prior,
        replies=earlier.replies if record.replies is None else record.replies.plus(earlier.replies),
    )


def continuation_of(entry: ProcessEntry) -> Continuation:
    """Returns the state of a VM that has ended with `is_preserved` set."""
    vm = entry.vm
    assert vm is not None
    return Continuation(
        usage=total_record(entry.record(), entry.earlier_usage),
        balance_credits=entry.returned_credits - entry.parked_credits,
        backend=vm.backend,
        is_emulated=vm.is_emulated,
        checkpoint="" if vm.checkpoint is None else vm.checkpoint.name,
        checkpoint_bytes=vm.checkpoint_bytes,
        is_paused=vm.is_broke,
    )


def continue_vm(entry: ProcessEntry, continuation: Continuation, directory: Path) -> None:
    """Makes a newly registered VM resume from its checkpoint in `directory`, with its balance."""
    vm = entry.vm
    assert vm is not None
    entry.continuation = continuation
    entry.reduced_funds_uj = max(1, continuation.balance_credits)
    entry.warnings = list(continuation.usage.warnings)
    if continuation.checkpoint:
        vm.checkpoint = directory / continuation.checkpoint
        vm.checkpoint_bytes, vm.is_broke = continuation.checkpoint_bytes, continuation.is_paused


def remove_stale_checkpoints(directory: Path, kept: Iterable[Continuation | None]) -> None:
    """Deletes the checkpoints that a crash has left, or that no longer belong to a job."""
    names = {continuation.checkpoint for continuation in kept if continuation is not None}
    with suppress(OSError):
        for path in directory.iterdir():
            if path.name not in names:
                shutil.rmtree(path, ignore_errors=True)
