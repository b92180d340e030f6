"""The text that describes a race."""

import pytest

from maxwell.cli.ui.race_view import summary_text, trial_explanation
from maxwell.race.result import RaceResult, TrialResult

TRIAL = TrialResult(
    name="race-1",
    command="true",
    parameters={},
    directory=None,
    state="queued",
    value=None,
    reports=0,
    energy_uj=0,
    cost_microusd=0,
    exit_code=None,
    reason="",
    node=None,
    pause_count=0,
    pauses=(),
)


@pytest.mark.parametrize(("ending", "state"), [(None, "queued"), ("budget", "not started")])
def test_trial_is_queued_only_while_it_can_still_start(ending, state):
    result = RaceResult(
        direction="minimize",
        pattern="",
        target=None,
        budget_uj=1,
        energy_uj=0,
        cost_microusd=0,
        ending=ending,
        winner=None,
        trials=(TRIAL,),
        improvements=(),
        warnings=(),
    )
    assert summary_text(result).endswith(f"; 1 {state}")
    assert trial_explanation(result, TRIAL).startswith(f"race-1: {state}\n")
