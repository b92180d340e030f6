"""`maxwell why` claims nothing about a job's run that its record does not show."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from maxwell.config import ProcessConfig
from maxwell.engine.core.process_reports import process_record
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.direct.usage_counters import CommandSlot
from maxwell.records.exit_status import NODE_CRASH, ExitStatus
from maxwell.views.event_log_replay import ProcessHistory
from maxwell.views.exit_explanation import explain_record


def explain(status, *, vm, **usage):
    config = ProcessConfig(name="job", account="a", funds_uj=1, command=("true",), vm=vm)
    entry = ProcessEntry(1, config, SimpleNamespace(digest="", admission_credits=0))
    entry.exit_status = status
    return explain_record(replace(process_record(entry), **usage), ProcessHistory(name="job"))


@pytest.mark.parametrize("vm", [False, True])
@pytest.mark.parametrize("outcome", ["trapped", "bankrupt"])
def test_failed_start_has_its_own_rule(outcome, vm):
    why = explain(ExitStatus(outcome, "start_failed", "could not start: no port"), vm=vm)
    assert "cannot be started" in why.rule
    assert "did not run (could not start: no port)" in " ".join(why.what_happened)


def test_cpu_time_that_a_power_failure_has_lost_is_not_shown_as_zero():
    why = explain(NODE_CRASH, vm=True, energy_uj=10**6, died_ns=10**9)
    assert "0.0 s of CPU time" not in " ".join(why.what_happened)


def test_job_of_a_cell_that_is_lost_in_its_first_epoch_does_not_end_before_it_began():
    config = ProcessConfig(name="job", account="a", funds_uj=1, command=("true",))
    entry = ProcessEntry(1, config, SimpleNamespace(digest="", admission_credits=0))
    entry.slot, entry.ended_ns = CommandSlot(pid=1, born_ns=300), 100
    record = process_record(entry)
    assert (record.born_ns, record.died_ns) == (300, 300)
