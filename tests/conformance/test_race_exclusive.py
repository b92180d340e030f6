"""Trials that hold a card or a lock never overlap, and a race explains it if they collide."""

import json
from contextlib import ExitStack

import pytest

from support.conformance.deployment import cli, deploy
from support.conformance.races import RACE_MODES, race
from support.nvml import nvml

__all__ = ["nvml", "race"]

# The lock is also held by a child in its own session, as by a data loader's worker.
HOLDER = """
exec 9> "$2/lock$CUDA_VISIBLE_DEVICES"
flock -n 9 || { echo 'OSError: the device is busy' >&2; echo ==== >&2; exit 1; }
case $1 in
    good) printf 'loss=%s\\n' 5 4 3; exit;;
    fair) echo loss=6; exit;;
    best) echo loss=1; exit;;
    late) [ -e "$2/tried" ] && echo loss=0 && exit; touch "$2/tried";;
esac
setsid sleep 9999 &
while :; do echo loss=50; sleep 0.05; done
"""
every_mode = pytest.mark.parametrize("mode_name", RACE_MODES)


def holders(kinds, directory):
    return (f"--vary=kind={kinds}", "--", "sh", "-c", HOLDER, "sh", "{kind}", directory)


def by_kind(result):
    return {trial["parameters"]["kind"]: trial for trial in result["trials"]}


def assert_weak_trials_made_way(result):
    trials = by_kind(result)
    assert (result["winner"], result["failure_summary"]) == (trials["best"]["name"], None)
    assert trials["flat1"]["state"] == trials["flat2"]["state"] == "stopped"
    assert not any(trial["pause_count"] for trial in trials.values())


@every_mode
def test_stopped_trial_releases_its_lock_before_the_next_starts(race, tmp_path):
    trials = holders("good,flat1,flat2,best", tmp_path)
    done, result = race("--budget=300J", "--exclusive", "--min-reports=12", *trials)
    assert done.code == 0, done.err
    assert_weak_trials_made_way(result)
    assert by_kind(result)["flat1"]["reports"] >= 12


@every_mode
def test_stopped_trial_restarts_while_the_target_is_unmet(race, tmp_path):
    trials = holders("good,late,fair", tmp_path)
    done, result = race("--budget=300J", "--exclusive", "--target=0", *trials)
    late = by_kind(result)["late"]
    assert (done.code, late["value"], late["attempts"]) == (0, 0, 2), done.err
    assert late["reports"] > 2


@pytest.mark.parametrize("mode_name", RACE_MODES)
def test_each_card_has_one_trial(mode_name, nvml, tmp_path):
    nvml.set(count=1)
    (project := tmp_path / "project").mkdir()
    flags = ["--gpus=1", "--budget=1MJ", r"--minimize=loss=(\S+)", "--json"]
    # The nodes of a test cluster share the card, so two trials would get it in either order.
    flags.append("--parallel=1" if mode_name == "cluster" else "--parallel=4")
    with ExitStack() as stack:
        if mode_name != "command":
            nodes = stack.enter_context(deploy(mode_name, tmp_path, environ=nvml.environment))
            flags += ["--node", nodes.home.state, *(["--carry"] if mode_name == "cluster" else [])]
        done = cli(
            "race", *flags, "--out", tmp_path / "out", *holders("good,flat1,flat2,best", tmp_path),
            cwd=project, environ=nvml.environment | {"MAXWELL_NODE": ""},
        )  # fmt: skip
    assert done.code == 0, done.err
    assert_weak_trials_made_way(json.loads(done.out))


@every_mode
def test_crashes_beside_a_paused_trial_are_explained(race, tmp_path):
    script = """
        [ $1 = 1 ] || { echo 'OSError: no device' >&2; echo ==== >&2; touch "$2/$1"; exit 1; }
        until echo loss=5; [ -e "$2/3" ]; do sleep 0.05; done
    """
    trials = ("--vary=n=1,2,3", "--", "sh", "-c", script, "sh", "{n}", tmp_path)
    done, result = race("--budget=300J", "--parallel=1", *trials)
    summary = result["failure_summary"]
    assert (done.code, summary in result["warnings"]) == (0, True)
    for text in ("2 of 3 started trials failed", "1 more: OSError: no device;", "--exclusive"):
        assert text in summary
        assert " ".join(done.err.split()).count(text) == 1
