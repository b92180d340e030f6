"""The records and files that let a VM continue after a restart of the daemon."""

from pathlib import Path

import msgspec
from msgspec.structs import replace

from maxwell.config import ProcessConfig
from maxwell.engine.core.job import Continuation
from maxwell.engine.core.prepared_workload import AdmittedVm
from maxwell.engine.core.process_reports import process_record, total_record
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.drivers.vm.launch_setup import admitted_image
from maxwell.node.storage.checkpoints import remove_stale_checkpoints
from maxwell.node.storage.state import ProcessRow
from maxwell.records.job_usage import JobUsage

CONFIG = ProcessConfig(name="vm", account="a", funds_uj=100, command=("true",), vm=True)
EMPTY = process_record(
    ProcessEntry(1, CONFIG, admitted_image("sha256:0", AdmittedVm("QEMU", True)))
)


def test_bill_adds_up_the_boots_and_counts_each_charge_once():
    first = replace(EMPTY, paid_credits=7, memory_bytes_max=9, born_ns=50, died_ns=80)
    first = replace(first, prior=JobUsage(100))
    second = replace(EMPTY, paid_credits=5, memory_bytes_max=4, born_ns=1, died_ns=3)
    second = replace(second, prior=JobUsage(first.used_uj))
    total = total_record(second, first)
    assert (total.paid_credits, total.memory_bytes_max) == (12, 9)
    assert total.died_ns - total.born_ns == 32
    assert total.used_uj == second.used_uj == 112


def test_only_checkpoints_of_stored_jobs_are_kept(tmp_path):
    for name in ("kept", "stale", "incoming-1"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "memory").touch()
    kept = Continuation(usage=EMPTY, balance_credits=1, backend="", is_emulated=True)
    remove_stale_checkpoints(tmp_path, [None, kept, replace(kept, checkpoint="kept")])
    remove_stale_checkpoints(tmp_path / "missing", [])
    assert [path.name for path in tmp_path.iterdir()] == ["kept"]


def test_row_of_an_earlier_release_has_no_continuation():
    row = msgspec.to_builtins(ProcessRow(CONFIG, "sha256:0", 0, Path("/")), enc_hook=str)
    del row["continuation"]
    loaded = msgspec.convert(row, ProcessRow, dec_hook=lambda kind, value: kind(value))
    assert loaded.continuation is None
