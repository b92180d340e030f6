"""`maxwell race` starves unproductive trials and keeps its budget, wherever it runs."""

import json

import pytest

from support.conformance.deployment import output_of
from support.conformance.job import Job
from support.conformance.marks import only
from support.conformance.races import RACE_MODES, race
from support.conformance.steps import call_drawing, echo, spin

__all__ = ["race"]


@only(*RACE_MODES)
def test_learner_wins_and_looper_is_starved(race, mode, mode_name, tmp_path):
    vary = ("--vary", "kind=looper,crasher,learner")
    done, result = race("--budget", "300J", *vary, "--", "sh", "trial.sh", "{kind}")
    assert (done.code, result["ending"]) == (0, "finished"), done.err
    learner, looper, crasher = result["trials"]
    assert (learner["command"], learner["value"]) == ("sh trial.sh learner", 0)
    assert (looper["state"], crasher["exit_code"]) == ("stopped", 7)
    assert looper["energy_uj"] < learner["energy_uj"]
    assert (tmp_path / "project/model").read_text() == "done\n"
    out = tmp_path / "out"
    assert "did not improve" in output_of("why", looper["name"], "--run", out)
    assert "loss=0\n" in output_of("logs", learner["name"], "--run", out)
    assert "Maxwell" in (out / "race.svg").read_text()
    if mode_name == "command":
        output_of("audit", out)
        return
    assert not result["warnings"]
    billed = {job["name"]: job for job in json.loads(mode.home.request("ps", "--all", "--json"))}
    assert result["energy_uj"] == sum(billed[t["name"]]["used_uj"] for t in result["trials"])
    assert {trial["node"] for trial in result["trials"]} == {
        mode.worker.name if mode_name == "cluster" else None
    }


@only(*RACE_MODES)
def test_budget_limits_all_trials_together(race):
    vary = ("--vary", "n=1,2,3,4")
    done, result = race("--budget", "8J", *vary, "--", "sh", "trial.sh", "looper", "{n}")
    assert (done.code, result["ending"]) == (0, "budget"), done.err
    # A process can overrun its balance by one time slice (SPECIFICATION.md, C4).
    assert 4_000_000 < result["energy_uj"] <= 8_500_000


@only(*RACE_MODES)
def test_model_calls_count_against_the_budget(race, mode, mode_name):
    steps = [
        step for n in range(9, 0, -1) for step in (call_drawing(100), echo(f"loss={n}"), spin(0.05))
    ]
    run = mode.prepare(Job(steps))
    arguments = ("--budget", "1kJ", "--vary", "n=1,2,3", "--env", "N={n}", *run.target)
    done, result = race(*arguments, cwd=run.directory, environ=run.environ)
    invoiced_uj = sum(line.output_tokens for line in run.invoice.lines) * 1_000_000
    assert done.code == 0, done.err
    assert 500_000_000 <= invoiced_uj <= result["energy_uj"]
    # Another node advances a carried trial's calls, so only that trial's own limit is certain.
    assert result["energy_uj"] <= (2_000_000_000 if mode_name == "cluster" else 1_000_000_000)
    assert result["cost_microusd"] > 0


@only("fleet")
def test_fleet_file_is_rejected(race):
    done, _ = race("--budget", "9J", "fleet.toml")
    assert done.code == 2
    assert "not fleet files" in done.err


@only("cluster")
def test_judge_is_rejected_for_carried_trials(race):
    done, _ = race("--budget", "9J", "--judge", "true", "--", "true")
    assert done.code == 2
    assert "--judge cannot be used with --carry" in done.err


@pytest.mark.parametrize(
    "mode_name",
    RACE_MODES,
)
def test_sampled_race_is_extended(race):
    options = ("--budget=300J", "--resume", "--sampler=tpe", "--vary=x=loguniform(1e-5,1e-1)")
    values = []
    for count in (2, 3):
        done, result = race(*options, f"--trials={count}", "--", "echo", "train_loss=9 loss={x}")
        assert (done.code, "more than one value" in done.err) == (0, True), done.err
        for trial in result["trials"]:
            assert (trial["value"], trial["attempts"]) == (float(trial["parameters"]["x"]), 1)
        values.append({trial["value"] for trial in result["trials"]})
    assert values[0] < values[1]
