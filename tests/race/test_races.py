"""Races of real processes on a shared node. `tests/conformance/test_race.py` covers each mode."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import maxwell
from maxwell.race import stopping
from support.conformance.deployment import cli, deploy, output_of, spawn, terminate
from support.program import HANG_S, await_true

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[2] / "examples/race"
LOSS = r"loss=(\S+)"
SPIN = "i=0; while [ $i -lt 20000 ]; do i=$((i+1)); done"
LEARNER = f"for n in 9 8 7 6 5 4 3 2 1; do {SPIN}; echo loss=$n; done"
LOOPER = f"while :; do {SPIN}; echo loss=20; done"


@pytest.fixture(scope="module")
def state(tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("race")) as deployment:
        yield deployment.home.state


@pytest.fixture
def race(state, tmp_path):
    def run(*commands, budget="200 J", **options):
        options = {"job": {"cwd": tmp_path}, "node": state, "minimize": LOSS, **options}
        return maxwell.run_race(commands=commands, budget=budget, **options)

    yield run
    with maxwell.connect_sync(state) as node:
        assert node.processes() == []
        assert not [account for account in node.accounts() if account.name.startswith("race-")]


def by_number(result):
    return sorted(result.trials, key=lambda trial: trial.name)


def test_crashed_and_nan_trials_do_not_win(race):
    result = race("echo broken >&2; exit 3", "echo loss=nan; echo loss=-inf", "printf loss=5")
    crashed, diverged, winner = by_number(result)
    assert (result.ending, result.best, winner.value) == ("finished", winner, 5)
    assert (crashed.state, crashed.exit_code) == ("failed", 3)
    assert "broken" in crashed.reason
    assert (diverged.value, diverged.reports) == (None, 2)


@pytest.mark.tier("test")
def test_buffering_programs_reach_the_target_before_they_exit(race):
    python = [sys.executable, "-E", "-c", "import time; print('loss=1'); time.sleep(9999)"]
    for command in (python, "(echo loss=1; sleep 9999) | grep loss"):
        result = race(command, target=1)
        assert (result.ending, result.best.state) == ("target", "stopped")


def test_turn_ends_on_its_value_without_polling(race, tmp_path, monkeypatch):
    def release(now):
        if now.winner:
            patch.undo()
            (tmp_path / "seen").touch()

    script = "echo loss=5; echo loss=4; until [ -e seen ]; do sleep 0.1; done"
    with monkeypatch.context() as patch:
        patch.setattr("maxwell.race.trial.POLL_INTERVAL_S", 2 * HANG_S)
        assert race(script, on_update=release, duration=f"{HANG_S} s").ending == "finished"


def test_real_progress_bar_on_stdout_is_read(race):
    program = """if True:
        import sys, tqdm
        for n in (bar := tqdm.trange(9, 0, -1, file=sys.stdout, desc="Epoch " * 12)):
            bar.set_postfix(loss=n)
    """
    assert race([sys.executable, "-c", program]).best.value == 1


def test_judged_leader_is_scored_again_when_the_race_ends(race, tmp_path):
    (tmp_path / "score").write_text("loss=1")
    result = race(
        "echo loss=9 > score; sleep 9999", judge="cat score", duration="4 s", budget="9 kJ"
    )
    assert result.best.value == float((tmp_path / "score").read_text().removeprefix("loss="))


def test_winner_can_save_its_work_when_the_target_is_reached(race, tmp_path):
    race("trap 'touch saved; exit 1' TERM; echo loss=1; sleep 9999 & wait", target=2)
    assert (tmp_path / "saved").exists()


def test_pattern_that_never_matches_ends_the_race_early(state, tmp_path):
    options = ("--budget", "1kJ", "--minimize", LOSS, "--vary", "n=1,2,3,4,5,6", "--node", state)
    done = cli("race", *options, "--json", "--", "echo", "error {n}", cwd=tmp_path)
    result = json.loads(done.out)
    assert (done.code, result["ending"], result["winner"]) == (1, "no_values", None)
    assert "queued" in {trial["state"] for trial in result["trials"]}
    assert "last printed 'error 1'" in done.err


def test_silent_trials_do_not_keep_the_race_alive(race, monkeypatch):
    monkeypatch.setattr(stopping, "IDLE_TIMEOUT_S", 5)
    result = race("sleep 9999", "while :; do :; done", "echo loss=1", budget="40 J", warm_up="3 J")
    sleeper, spinner, _ = by_number(result)
    assert result.ending == "finished"
    assert (sleeper.state, spinner.state) == ("stopped", "stopped")
    assert "no finite value" in spinner.reason


def test_stalled_trials_make_room_for_new_ones(race):
    resident = []
    result = race(
        *[LOOPER] * 3,
        LEARNER,
        resident=2,
        on_update=lambda now: resident.append(
            sum(trial.state in ("running", "paused") for trial in now.trials)
        ),
    )
    assert result.best.value == 1
    assert max(resident) <= 2
    assert any("place in memory" in trial.reason for trial in result.trials)


def test_hung_judge_gives_no_score_and_does_not_end_the_race(race):
    judge = "[ $MAXWELL_INDEX = 1 ] && echo loss=0 && sleep 9999; cat score"
    result = race("true", "echo loss=4 > score", judge=judge, judge_timeout="8 s")
    assert [trial.value for trial in by_number(result)] == [None, 4]
    assert any("did not complete" in warning for warning in result.warnings)


def test_judged_trial_is_ranked_by_its_latest_score(race, tmp_path):
    (tmp_path / "1").write_text("loss=1")
    result = race("echo loss=9 > 1", "echo loss=5 > 2", judge="cat {index}")
    assert [trial.value for trial in result.trials] == [5, 9]


def test_existing_account_pays_until_it_is_empty(race, state):
    with maxwell.connect_sync(state) as node:
        node.open_account("small", funds="2 J")
        result = race(LOOPER, budget="8 J", account="small")
        node.close_account("small")
    assert result.ending == "budget"
    assert 0 < result.energy_uj < 2_100_000


def test_cancelling_stops_all_trials(race, state):
    async def cancel():
        started = asyncio.Event()
        task = asyncio.create_task(
            maxwell.run_race_async(
                "echo loss=1; sleep 9999",
                budget="99 J",
                minimize=LOSS,
                node=state,
                on_update=lambda now: now.winner and started.set(),
            )
        )
        await asyncio.wait_for(started.wait(), HANG_S)
        task.cancel()
        await task

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(cancel())


def test_node_explains_pauses_and_interrupt_keeps_the_result(race, state, tmp_path):
    options = ("--budget", "9kJ", "--minimize", LOSS, "--node", state, "--name", "seen", "--json")
    arguments = ("race", *options, "--vary", "n=1,2", "--", "sh", "-c", f"{LOOPER} # {{n}}")
    process = spawn(*arguments, cwd=tmp_path, stdout=subprocess.PIPE)
    try:
        await_true(
            "the node explains a pause",
            lambda: b"did not improve" in cli("why", "seen-1", "--node", state).out,
        )
    finally:
        terminate(process, signal.SIGINT)
    with process.stdout as out:
        assert (process.returncode, json.load(out)["ending"]) == (130, "interrupted")


def test_node_with_a_power_cap_funds_the_race_from_its_income():
    with maxwell.local_node(power="50 W", cells=1) as node:
        result = maxwell.run_race(LEARNER, budget="5 MJ", minimize=LOSS, node=node.address.socket)
        assert [account.name for account in node.accounts()] == ["default"]
    assert (result.ending, result.best.value) == ("finished", 1)


def test_out_keeps_an_earlier_race_and_other_files(state, tmp_path):
    arguments = ("race", "--budget", "9J", "--minimize", LOSS, "--node", state, "--out", tmp_path)
    output_of(*arguments, "--", "echo", "loss=1")
    output_of(*arguments, "--", "echo", "loss=2")
    (tmp_path / "notes.txt").write_text("mine")
    assert "notes.txt" in cli(*arguments, "--", "echo", "loss=3").err
    assert maxwell.RaceResult.load(tmp_path / "race.json").best.value == 2
    assert maxwell.RaceResult.load(tmp_path / "earlier-1/race.json").best.value == 1


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--", "no-such-program"), "no-such-program"),
        (("--workdir", "absent", "--", "true"), "absent"),
        (("--carry", "--", "true"), "--carry requires a node"),
    ],
)
def test_invalid_race_leaves_nothing_behind(tmp_path, arguments, message):
    done = cli(
        "race", "--budget", "9J", "--minimize", LOSS, *arguments, cwd=tmp_path,
        environ={"MAXWELL_NODE": ""},
    )  # fmt: skip
    assert done.code != 0
    assert message in done.err
    assert not list(tmp_path.iterdir())


def run_example(name, state, tmp_path, *options):
    shutil.copytree(EXAMPLES, tmp_path / "with space")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    command = [tmp_path / "with space" / name, "--json", "--node", state, *options]
    environ = {"PATH": path, "TMPDIR": str(tmp_path)}
    out = subprocess.check_output(command, cwd=tmp_path, env=environ, timeout=HANG_S)
    return json.loads(out)


def test_example_starves_the_looping_agent(state, tmp_path):
    productive, looping = run_example("agents.sh", state, tmp_path)["trials"]
    assert (productive["state"], productive["value"]) == ("finished", 12)
    assert (looping["state"], looping["parameters"]) == ("stopped", {"agent": "looping"})
    assert looping["energy_uj"] < productive["energy_uj"]


def test_example_sweep_finds_the_best_configuration(state, tmp_path):
    result = run_example("sweep.sh", state, tmp_path)
    assert result["ending"] == "target"
    assert result["trials"][0]["parameters"] == {"lr": "0.5", "width": "96"}
