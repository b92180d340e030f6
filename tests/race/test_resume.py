"""Resuming races of real processes, and the files that make it possible."""

import asyncio
import csv
import re
import shutil
import signal
import sys
from functools import partial
from pathlib import Path
from random import Random

import pytest

import maxwell
from maxwell.errors import ConfigError
from maxwell.race.config import race_config
from maxwell.race.journal import Journal, Reported
from maxwell.race.ranking import ValueSummary, outlier_warning
from maxwell.race.resume import plan_resume
from maxwell.race.store import SavedRace
from maxwell.records.run_directory import RunDirectory
from support.conformance.deployment import cli, deploy, output_of, spawn, terminate
from support.program import HANG_S, await_true
from support.vm_files import write_tree

pytestmark = pytest.mark.slow

LOSS = r"loss=(\S+)"
COUNTED = "echo {n} >> starts; echo loss={n} # {index}"
GATED = "echo {n} >> starts; echo loss=9; until [ -e go ]; do sleep 0.05; done; echo loss={n}"


@pytest.fixture(scope="module")
def state(tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("resume")) as deployment:
        yield deployment.home.state


@pytest.fixture
def race(state, tmp_path):
    def run(*commands, budget="200 J", **options):
        options = {"job": {"cwd": tmp_path}, "minimize": LOSS, "resume": True, **options}
        return maxwell.run_race(
            commands=commands, budget=budget, node=state, out=tmp_path / "out", **options
        )

    return run


def starts(directory):
    return sorted((directory / "starts").read_text().split())


def rows(file):
    return list(csv.DictReader(file.read_text("utf-8-sig").splitlines()))


def contents(directory):
    return {file: file.read_bytes() for file in directory.rglob("*") if file.is_file()}


def test_trials_keep_their_numbers_when_values_change(race, tmp_path, caplog):
    race(COUNTED, vary={"n": [2, 3]})
    result = race(COUNTED, vary={"n": [1, 2]})
    assert starts(tmp_path) == ["1", "2", "3"]
    assert [trial.name[-1] + trial.command[-1] for trial in result.trials] == ["33", "11", "22"]
    assert race(COUNTED, vary={"n": [0, 1]}, target=1).ending == "target"
    assert "already reached its target" in caplog.text
    assert starts(tmp_path) == ["1", "2", "3"]


def test_other_race_is_refused_and_changes_nothing(race, tmp_path):
    race("echo loss=1")
    before = contents(tmp_path)
    for options in ({"minimize": "(1)"}, {"judge": "true"}, {"name": "other"}, {"job": {}}):
        with pytest.raises(ConfigError, match="cannot resume"):
            race("echo loss=1", **options)
    with pytest.raises(ConfigError, match="ran `echo loss=1`"):
        race("echo loss=2")
    with RunDirectory(tmp_path / "out"), pytest.raises(ConfigError, match="another run"):
        race("echo loss=1")
    assert contents(tmp_path) == before


@pytest.mark.parametrize("edited", ["train.py", "model.py", ".env", "check.sh"])
@pytest.mark.parametrize("own", ["", "1"])
def test_edited_code_is_refused_until_it_is_restored(race, tmp_path, edited, own):
    files = {"train.py": "import model\nif 0: import dotenv", "model.py": "", ".env": "N=1"}
    write_tree(tmp_path / own, files | {"check.sh": "echo loss=1"})
    job = {"cwd": tmp_path / (own and "{index}")}
    run = partial(race, [sys.executable, "-B", "train.py"], judge="sh check.sh", job=job)
    first, file = run(), tmp_path / own / edited
    original = file.read_text()
    file.write_text(f"{original}\nN=2")
    before = contents(tmp_path)
    with pytest.raises(ConfigError, match=f"cannot resume.* {edited} "):
        run()
    assert contents(tmp_path) == before
    file.write_text(original)
    assert run().trials == first.trials


@pytest.mark.parametrize("change", [{"MODEL": "b"}, {"OTHER": "a"}])
def test_changed_variable_is_refused_unless_it_is_secret(race, tmp_path, change):
    def run(**env):
        env = {"MODEL": "a", "API_KEY": "first", "N": "{index}", **env}
        return race("echo loss=1", job={"cwd": tmp_path, "env": env})

    first = run()
    with pytest.raises(ConfigError, match=f"cannot resume.* {next(iter(change))} "):
        run(**change)
    assert run(API_KEY="second").trials == first.trials


def test_edit_is_refused_for_each_trial_that_shares_the_file(race, tmp_path):
    (tmp_path / "train.sh").write_text('[ "$1" = 2 ] && echo loss=1')
    race("sh train.sh {n}", vary={"n": [1, 2]})
    (tmp_path / "train.sh").write_text("echo loss=2")
    with pytest.raises(ConfigError, match=r"train\.sh"):
        race("sh train.sh {n}", vary={"n": [1, 3]})


def test_code_without_a_result_may_be_repaired(race, tmp_path):
    write_tree(tmp_path, {"a.sh": "echo loss=2", "b.sh": "exit 1"})
    race("sh a.sh", "sh b.sh")
    (tmp_path / "b.sh").write_text("echo loss=1")
    assert race("sh a.sh", "sh b.sh").best.value == 1
    assert race("sh a.sh", "sh b.sh").best.attempts == 2


def test_judge_without_a_score_may_be_repaired_but_not_the_trial(race, tmp_path):
    write_tree(tmp_path, {"agent.sh": ":", "check.sh": "exit 1"})
    run = partial(race, "sh agent.sh", judge="sh check.sh")
    run()
    write_tree(tmp_path, {"agent.sh": "true", "check.sh": "echo loss=1"})
    with pytest.raises(ConfigError, match=r"agent\.sh"):
        run()
    (tmp_path / "agent.sh").write_text(":")
    assert run().best.value == 1


@pytest.mark.parametrize(("cwd", "work"), [("{index}", "work.sh"), ("", "{index}/work.sh")])
def test_code_that_a_trial_writes_is_no_edit(race, tmp_path, cwd, work):
    write_tree(tmp_path, {"1/work.sh": "echo loss=9"})
    run = partial(
        race, f"echo echo loss=1 > {work}", judge=f"sh {work}", job={"cwd": tmp_path / cwd}
    )
    assert run().best.value == run().best.value == 1


def test_program_that_a_trial_builds_is_no_edit(race, tmp_path):
    write_tree(tmp_path, {"Makefile": "all:\n\tcp /bin/echo bench\n"})
    shutil.copy("/bin/false", tmp_path / "bench")
    run = partial(race, "make && ./bench loss=1")
    assert run().best.value == run().best.value == 1
    shutil.copy("/bin/true", tmp_path / "bench")
    with pytest.raises(ConfigError, match="bench changed"):
        run()


def test_race_that_moved_with_its_code_is_resumed(state, tmp_path, monkeypatch):
    options = {"budget": "200 J", "minimize": LOSS, "node": state, "out": "out", "resume": True}
    monkeypatch.chdir(write_tree(tmp_path / "old", {"train.sh": "echo loss=1"}))
    first = maxwell.run_race("sh train.sh", **options)
    (tmp_path / "old").rename(tmp_path / "new")
    assert maxwell.run_race("sh train.sh", **options).trials == first.trials


def test_only_failures_without_a_value_are_retried(race, tmp_path, caplog):
    commands = ("echo early >> starts; exit 1", "echo late >> starts; echo loss=1; exit 1")
    race(*commands)
    assert [trial.attempts for trial in race(*commands).trials] == [1, 2]
    assert starts(tmp_path) == ["early", "early", "late"]
    assert len(race("echo loss=5", resume=False).trials) == 1
    assert "--resume continues" in caplog.text


def test_earlier_energy_and_dollars_count(race, tmp_path):
    race("echo loss=2")
    journal = tmp_path / "out/journal.jsonl"
    used_uj = maxwell.RaceResult.load(tmp_path / "out/race.json").energy_uj
    text = journal.read_text().replace(f'"energy_uj":{used_uj},', '"energy_uj":199000000,')
    journal.write_text(text.replace('"cost_microusd":0', '"cost_microusd":3000000'))
    commands = ("echo loss=2", "echo loss=1")
    result = race(*commands)
    assert (result.ending, result.best.value, result.cost_microusd) == ("budget", 2, 3_000_000)
    options = {"commands": commands, "minimize": LOSS, "spend_max": "4 USD"}
    config = race_config(None, "1 kJ", {**options, "job": {"cwd": tmp_path}})
    config, _ = plan_resume(config, SavedRace(RunDirectory(tmp_path / "out")))
    assert config.trial_spend_max_microusd == 1_000_000
    assert race(*commands, budget="400 J").best.value == 1


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize(
    "how",
    [
        "unseen exit",
        "SIGINT",
        "SIGKILL",
    ],
)
def test_resume_after_a_signal(state, tmp_path, tmp_path_factory, is_local, how):
    out, temporary = tmp_path / "out", tmp_path_factory.mktemp("t")
    options = ("--resume", "--budget", "9kJ", "--minimize", LOSS, "--out", out, "--vary", "n=1")
    arguments = ("race", *options, "--", "sh", "-c", f"trap 'exit 0' TERM; {GATED}")
    environ = {"MAXWELL_NODE": "" if is_local else str(state), "TMPDIR": str(temporary)}
    process = spawn(*arguments, cwd=tmp_path, environ=environ)
    try:
        await_true("the trial prints", lambda: list(out.glob("output/*.stdout")))
        if how == "unseen exit":
            process.send_signal(signal.SIGSTOP)
            (tmp_path / "go").touch()
            where = next(temporary.glob("maxwell-private-*")) if is_local else state
            with maxwell.connect_sync(where) as node:
                await_true("the trial exits", lambda: not node.processes())
    finally:
        terminate(process, signal.SIGINT if how == "SIGINT" else signal.SIGKILL)
    attempts = 1 if how == "unseen exit" else 2
    process = spawn(*arguments, cwd=tmp_path, environ=environ)
    try:
        await_true("the trial restarts", lambda: len(starts(tmp_path)) == attempts)
        (tmp_path / "go").touch()
        await_true("the race ends", lambda: process.poll() is not None)
    finally:
        terminate(process, signal.SIGKILL)
    best = maxwell.RaceResult.load(out / "race.json").best
    assert (process.returncode, best.state, best.value) == (0, "finished", 1)
    assert len(starts(tmp_path)) == best.attempts == attempts
    assert [row["value"] for row in rows(out / "curves.csv")] == ["9.0"] * attempts + ["1.0"]
    assert (out / f"output/{best.name}.stdout").read_text().split() == ["loss=9"] * attempts + [
        "loss=1"
    ]
    if is_local:
        assert "records-2" in output_of("audit", out)
        events = out / "records-2/000001/events.jsonl"
        events.write_bytes(events.read_bytes().replace(b"1", b"2"))
        assert cli("audit", out).code == 1


def test_finished_trial_is_judged_without_running_again(race, tmp_path):
    command = "echo 1 >> starts"
    assert race(command, judge="cat score").winner is None
    (tmp_path / "score").write_text("loss=4")
    assert (race(command, judge="cat score").best.value, starts(tmp_path)) == (4, ["1"])


def test_finished_trial_stays_finished_if_its_judge_is_interrupted(race, tmp_path):
    command, judge = "echo 1 >> starts", "[ -e hang ] && rm hang && exec sleep 1000; cat score"
    race(command, judge=judge)
    (tmp_path / "hang").touch()

    def cancel_while_judging(_):
        if not (tmp_path / "hang").exists():
            raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        race(command, judge=judge, on_update=cancel_while_judging)
    (tmp_path / "score").write_text("loss=4")
    assert (race(command, judge=judge).best.value, starts(tmp_path)) == (4, ["1"])


def edit_journal(directory, **fields):
    journal = directory / "out/journal.jsonl"
    for name, value in fields.items():
        journal.write_text(re.sub(rf'"{name}":[^,}}]+', f'"{name}":{value}', journal.read_text()))


def test_race_without_values_gets_a_new_warm_up(race, tmp_path):
    race("cat score")
    edit_journal(tmp_path, energy_uj=2_000_000_000)
    (tmp_path / "score").write_text("loss=4")
    assert race("cat score", budget="2200 J", warm_up="1 kJ").ending == "finished"


def test_pruned_trial_restarts_last_and_only_for_a_target(race, tmp_path):
    def to_run(**options):
        commands = ("echo loss=2", "echo loss=1")
        options |= {"commands": commands, "minimize": LOSS, "job": {"cwd": tmp_path}}
        saved = SavedRace(RunDirectory(tmp_path / "out"))
        config, history = plan_resume(race_config(None, "1 kJ", options), saved)
        return [s.number for s in config.trials if f"{config.name}-{s.number}" not in history.kept]

    race("echo loss=2")
    edit_journal(tmp_path, state='"stopped"', reason='"any text"')
    assert to_run() == [1, 2]
    edit_journal(tmp_path, pruned="true")
    assert (to_run(), to_run(target=0)) == ([2], [2, 1])
    edit_journal(tmp_path, attempts=2)
    assert to_run(target=0) == [2]


@pytest.mark.parametrize("is_name_reused", [False, True])
def test_recovery_adopts_only_its_own_job(race, state, tmp_path, is_name_reused):
    names = {"name": "shared", "account": "default"}
    race("echo loss=2", **names)
    journal = tmp_path / "out/journal.jsonl"
    journal.write_text("".join(journal.read_text().splitlines(keepends=True)[:2]))  # A crash.
    result = tmp_path / "out/race.json"
    result.write_text(re.sub(r'"state": ?"finished"', '"state":"running"', result.read_text()))
    if is_name_reused:
        maxwell.run_race("echo loss=1", budget="200 J", minimize=LOSS, node=state, **names)
    best = race("echo loss=2", **names).best
    assert (best.value, best.attempts) == (2, 1 + is_name_reused)


@pytest.mark.tier("ci")
def test_released_race_is_extended(race, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(Path(__file__).parents[1] / "released/aac8372/race", "out")
    old = maxwell.RaceResult.load(tmp_path / "out/race.json")
    commands = ("echo loss=0.{n} > score-{index}", "echo loss=1.{n}   > score-{index}")
    result = race(*commands, vary={"n": [0, 1, 2]}, judge="cat score-{index}", job={})
    assert (result.winner, len(result.trials)) == ("trial-5", 6)
    for trial in old.trials:
        kept = result.trial(trial.name)
        assert (kept.value, kept.energy_uj, kept.reports) == (
            trial.value,
            trial.energy_uj,
            trial.reports,
        )


def test_tables_have_every_value_and_no_formula(race, tmp_path):
    run = {"minimize": None, "maximize": LOSS, "vary": {"a": ["=1+1"], "b": [-0.5]}}
    for _ in range(2):  # The second run has only the output, as in earlier releases.
        race("seq -f loss=%g 500; echo loss=nan; echo loss=-3 # {a} {b}", **run)
        (row,) = rows(tmp_path / "out/trials.csv")
        fields = [row[name] for name in ("best_value", "last_value", "param_a", "param_b")]
        assert fields == ["500.0", "-3.0", "'=1+1", "-0.5"]
        values = [row["value"] for row in rows(tmp_path / "out/curves.csv")]
        assert values == [*(f"{n}.0" for n in range(1, 501)), "", "-3.0"]
        (tmp_path / "out/journal.jsonl").unlink()


def test_rank_by_chooses_the_winner(race):
    curves = ("6 1 7 6 7 6", "5 5 5 5 5 5", "8 8 8 8 8 4")
    commands = [f"printf 'loss=%s\\n' {curve}" for curve in curves]
    for rank_by, value in (("best", 1), ("median", 5), ("last", 4)):
        result = race(*commands, rank_by=rank_by, min_reports=6)
        assert result.best.value == value
        assert any("outlier" in text for text in result.warnings) == (rank_by == "best")


@pytest.mark.parametrize(
    ("curve", "is_lucky"),
    [([9, 8, 7, 6, 1], False), ([1], False), ([1, 2, 1, 2, 2], False), ([7, 8, 7, 8, 1], True)],
)
def test_outlier_warning(curve, is_lucky):
    trials = {"winner": ValueSummary(), "steady": ValueSummary()}
    trials["winner"].extend(curve)
    trials["steady"].extend([5] * 5)
    assert bool(outlier_warning("winner", trials, 1)) == is_lucky


def test_journal_continues_after_any_cut_and_rejects_damage(tmp_path):
    file, entry = tmp_path / "journal.jsonl", Reported("a", 1, 1, [0.5, None])
    journal = Journal(file)
    journal.add(entry)
    journal.add(entry)
    journal.flush()
    whole, random = file.read_bytes(), Random(0)
    for size in range(len(whole)):
        file.write_bytes(whole[:size])
        journal = Journal(file)
        entries = list(journal.read())
        journal.add(entry)
        journal.flush()
        assert list(journal.read()) == [*entries, entry]
        file.write_bytes(whole + random.randbytes(size) + b"\n")
        with pytest.raises(ConfigError, match="line 4 is damaged"):
            list(journal.read())


def test_more_sampled_trials_are_added(race, tmp_path):
    first = race(COUNTED, vary={"n": "uniform(1,2)"}, trials=2)
    second = race(COUNTED, vary={"n": "uniform(1,2)"}, trials=4)
    assert all(trial in second.trials for trial in first.trials)
    assert len(starts(tmp_path)) == len(set(starts(tmp_path))) == 4


def test_only_the_winner_of_all_runs_is_reported_as_failed(race):
    commands = ["echo loss=2", "echo loss=3; exit 1", "echo loss=1; exit 1", "echo loss=4"]
    warnings = [" ".join(race(*commands[:count]).warnings) for count in range(1, 5)]
    assert ["did not succeed" in text for text in warnings] == [False, False, True, True]


def test_idle_trial_is_stopped_behind_a_kept_winner(race, monkeypatch):
    race("echo loss=1")
    monkeypatch.setattr("maxwell.race.stopping.IDLE_TIMEOUT_S", 0.2)
    result = race("echo loss=1", "echo loss=2; sleep 9999", duration=f"{HANG_S} s")
    assert (result.ending, result.trials[1].state) == ("finished", "stopped")
