"""The text that describes a race."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from rich.console import Console

from maxwell.cli.commands.race import _no_winner_error
from maxwell.cli.ui.race_view import race_view, summary_text, trial_explanation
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


def race_of(*trials):
    return RaceResult(
        direction="minimize",
        pattern="(.)",
        target=None,
        budget_uj=1,
        energy_uj=0,
        cost_microusd=0,
        ending="budget",
        winner=None,
        trials=trials,
        improvements=(),
        warnings=(),
    )


def test_unsampled_trials_do_not_hide_the_parameters(capsys):
    queued = replace(TRIAL, state="queued", parameters={})
    result = race_of(replace(TRIAL, parameters={"lr": "0.1"}), queued, queued)
    Console(width=200).print(race_view(result, rows_max=5))
    assert "lr=0.1" in capsys.readouterr().out


def test_hint_names_the_run_and_a_trial_with_output():
    result = race_of(replace(TRIAL, state="queued"), replace(TRIAL, name="race-2", state="failed"))
    _, hint = _no_winner_error(result, SimpleNamespace(path="my sweep"))
    assert "`maxwell logs race-2 --run 'my sweep'`" in hint
