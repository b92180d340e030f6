"""A row's phase follows from its stored fields, and changes only as the table allows."""

import pytest
from msgspec.structs import replace

from maxwell.cluster.core.job_phases import phase_of, transition_error
from maxwell.cluster.core.state_schema import JobRow

ROW = JobRow(name="j", id="1", home="a", work="{}")


@pytest.mark.parametrize(
    ("fields", "phase"),
    [
        ({}, "unassigned"),
        ({"node": "b", "refused": ("a",)}, "offered"),
        ({"refused": ("a",)}, "declined"),
        ({"state": "reserved", "node": "b", "refused": ("a",)}, "reserved"),
        ({"state": "ended"}, "ended"),
    ],
)
def test_phase_of_a_stored_row(fields, phase):
    assert phase_of(replace(ROW, **fields)) == phase


def test_job_runs_only_after_a_claim():
    reserved, running = (replace(ROW, state=state, node="a") for state in ("reserved", "running"))
    assert not transition_error(ROW, reserved)
    assert not transition_error(reserved, running)
    assert "from unassigned to running" in transition_error(ROW, running)


def test_only_a_new_submission_follows_the_end():
    ended = replace(ROW, state="ended")
    assert transition_error(ended, ROW)
    assert not transition_error(ended, replace(ROW, id="2"))
    assert not transition_error(ended, replace(ended, reason="paid"))
