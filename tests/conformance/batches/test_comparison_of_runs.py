"""`maxwell report --run A --run B` compares runs like the variants of one batch."""

import csv
import io
import json
import shlex
import sys

import msgspec
import pytest

import maxwell as api
from maxwell.batch.comparison.opening import compared_runs
from maxwell.batch.comparison.page import comparison_page
from maxwell.batch.publishing.sources import publication_of
from maxwell.batch.runs.observer import RunObserver
from support.conformance.report_pages import (
    AGENTS,
    CHROMIUM,
    MARKUP,
    browse,
    open_task,
    with_mock,
)
from support.program import assert_refused, await_true, maxwell, started

TASKS = [
    {"id": "kept", "old": "1", "new": "1", "topic": "x"},
    {"id": "=fixed", "old": "0", "new": "1", "topic": "x"},
    {"id": MARKUP, "old": "0", "new": "1", "topic": "y"},
    {"id": "broken", "old": "1", "new": "0", "topic": "y"},
    {"id": "hard", "old": "0", "new": "0", "topic": "y"},
]
JUDGE = "--judge 'grep -qx 1'"


def cli(folder, line, **variables):
    return maxwell(*shlex.split(line), cwd=folder, env=variables)


def save(folder, rows):
    (folder / "tasks.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))


def run(folder, out, rows, line, **variables):
    save(folder, rows)
    done = cli(folder, f"run --name quiz --tasks tasks.jsonl --out {out} {line}", **variables)
    assert (folder / out / "results.csv").exists(), done.err
    return folder / out


def report(folder, line):
    done = cli(folder, f"report {line}")
    assert done.code == 0, done.err
    return done.out.decode("utf-8-sig")


def changes(comparison):
    return {
        group.values: (group.changes.fixed, group.changes.broken)
        for group in comparison.groups
        if group.changes
    }


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    run(folder, "before", TASKS, f"{JUDGE} -- echo {{old}}")
    run(folder, "after", TASKS[::-1], f"{JUDGE} -- echo {{new}}")
    return folder


@pytest.mark.tier("test")
def test_text_csv_json_and_python_agree(folder):
    comparison = api.compare_runs(api.open_run(folder / "before"), folder / "after")
    assert changes(comparison) == {("after",): (("=fixed", MARKUP), ("broken",))}
    assert [(group.solved, group.runs) for group in comparison.groups] == [(2, 5), (3, 5)]
    assert comparison.groups[1].difference.value == pytest.approx(0.2)
    assert all(note.startswith(("energy", "no model call")) for note in comparison.notes)

    runs = "--run before --run after"
    text = report(folder, runs)
    assert text == f"{comparison}\n"
    assert "after: 2 fixed, 1 broken; energy from" in text
    assert text.endswith("  broken: broken\n")
    assert json.loads(report(folder, f"{runs} --json")) == json.loads(
        msgspec.json.encode(comparison)
    )
    first, second = csv.DictReader(io.StringIO(report(folder, f"{runs} --csv")))
    assert (first["run"], first["fixed"], second["fixed"], second["broken"]) == (
        "before",
        "",
        "2",
        "1",
    )
    assert second["fixed_tasks"] == f"'=fixed\n{MARKUP}"


def test_figures_are_those_of_one_batch_that_varies_the_agent(tmp_path):
    rows = [{"id": str(n), "good": f"{n % 5}{n % 7}", "poor": f"{n % 3}0"} for n in range(7)]
    judge = "--judge 'read n; echo $n; test $n -gt 1' --grade '(\\d+)' --repeat 2"
    (tmp_path / "agent").write_text(
        '[ "$1" = good ] && echo "$2" | cut -c "$4" || echo "$3" | cut -c "$4"\n'
    )
    agent = "-- sh agent {} {{good}} {{poor}} {{repetition}}".format
    varied = run(tmp_path, "both", rows, f"{judge} --vary agent=good,poor {agent('{agent}')}")
    good = run(tmp_path, "good", rows, f"{judge} {agent('good')}")
    poor = run(tmp_path, "poor", rows[::-1], f"{judge} {agent('poor')}")

    def figures(comparison):
        unequal = {"energy_uj": 0, "energy_per_solved_uj": 0, "changes": None}
        return [msgspec.structs.replace(group, **unequal) for group in comparison.groups]

    expected = figures(api.open_run(varied).compare())
    assert expected[1].grade_difference
    assert expected[1].pass_at_k
    assert figures(api.compare_runs(good, poor)) == expected


def test_groups_differ_from_the_same_group_of_the_first_run(folder):
    comparison = api.compare_runs(folder / "before", folder / "after", by="topic")
    assert changes(comparison) == {
        ("after", "x"): (("=fixed",), ()),
        ("after", "y"): ((MARKUP,), ("broken",)),
    }


def test_variants_and_repetitions_match_in_any_order(tmp_path):
    rows = [{"id": "t"}]
    first = run(tmp_path, "a", rows, f"{JUDGE} --vary m=0,1,2 --repeat 2 -- echo {{m}}")
    second = run(tmp_path, "b", rows, f"{JUDGE} --vary m=1,0 -- expr 1 - {{m}} + 0 \\| 7")
    comparison = api.compare_runs(first, second)
    assert changes(comparison) == {("b", "0"): (("t",), ()), ("b", "1"): ((), ("t",))}
    assert "left out: the variants and repetitions that are not in every run" in comparison.notes
    assert changes(api.compare_runs(first, second, by="run")) == {("b",): ((), ())}

    one = run(tmp_path, "c", rows, f"{JUDGE} --vary m=5 -- echo {{m}}")
    other = run(tmp_path, "d", rows, f"{JUDGE} --vary m=1 -- echo {{m}}")
    assert changes(api.compare_runs(one, other)) == {("d",): (("t",), ())}
    assert_refused(cli(tmp_path, "report --run c --run d --by m"), 2, "no column 'm'")
    assert_refused(cli(tmp_path, "report --run a --run c"), 2, "share no variant")


def test_notes_say_how_three_runs_differ(folder, tmp_path):
    rows = [TASKS[3] | {"topic": "z"}, {**TASKS[0], "id": "added"}, TASKS[1], TASKS[0]]
    line = "--tasks-max 3 --judge 'grep -x 1' --grade '(1)' --escalate n=0,1 -- echo {n}"
    pilot = run(tmp_path, "after", rows, line)
    comparison = api.compare_runs(folder / "before", folder / "after", pilot)
    assert changes(comparison) == {
        ("after (2)",): (("=fixed",), ("broken",)),
        ("after (3)",): (("=fixed",), ()),
    }
    assert (comparison.compared_tasks, comparison.excluded_tasks) == (2, 4)
    assert comparison.notes[:4] == (
        "the judges may differ, so a change need not be the agent's",
        "grades are left out, because not every run has them",
        "compared, although their values differ between the lists: broken",
        "4 tasks left out: not in every run, or outside a pilot",
    )


def test_edited_rubric_is_another_judge(tmp_path):
    for out, accepted in (("first", "0"), ("same", "0"), ("edited", "1")):
        (tmp_path / "rubric.txt").write_text(f"{accepted}\n")
        run(tmp_path, out, TASKS[:1], "--judge 'grep -qxf rubric.txt' -- echo 1")

    assert "the judges may differ" not in report(tmp_path, "--run first --run same")
    assert "the judges may differ" in report(tmp_path, "--run first --run edited")
    first, edited = (
        json.loads(cli(tmp_path, f"audit {out} --json").out)["score"]["code"]
        for out in ("first", "edited")
    )
    assert first["judges"] != edited["judges"]


def test_unscored_tasks_are_neither_fixed_nor_broken(folder, tmp_path):
    script = "test {id} = broken && touch stuck && sleep 600; echo {new}"
    line = f"{JUDGE} --parallel 1 -- sh -c '{script}'"
    save(tmp_path, TASKS)
    with started(
        *shlex.split(f"run --tasks tasks.jsonl --out live --workdir . {line}"), cwd=tmp_path
    ) as child:
        await_true("the fourth task", (tmp_path / "stuck").exists)
        running = api.compare_runs(folder / "before", tmp_path / "live")
        child.kill()
        child.wait()
    for comparison in (running, api.compare_runs(folder / "before", tmp_path / "live")):
        assert changes(comparison) == {("live",): (("=fixed", MARKUP), ())}
        assert (comparison.compared_tasks, comparison.excluded_tasks) == (3, 2)
        assert "live has not finished" in comparison.notes


@pytest.mark.parametrize("extra", [{}, {"id": "same"}])
def test_tasks_without_unique_ids_match_by_visible_values(tmp_path, extra):
    rows = [{**extra, "q": "1", "key": "1"}, {**extra, "q": "2", "key": "3"}]
    line = "--judge 'grep -qx {key}' -- echo {q}"
    first = run(tmp_path, "a", rows, line)
    second = run(tmp_path, "b", [rows[1] | {"key": "2"}, rows[0]], line)
    comparison = api.compare_runs(first, second)
    assert changes(comparison) == {("b",): (("2",), ())}
    assert comparison.notes[0] == "compared, although their values differ between the lists: 2"
    report(tmp_path, "--run b --share copy")
    assert changes(api.compare_runs(first, tmp_path / "copy")) == {("copy",): (("2",), ())}


def test_tasks_still_match_after_the_list_has_gained_ids(tmp_path):
    first = run(tmp_path, "a", [{"q": "0"}, {"q": "1"}], f"{JUDGE} -- echo {{q}}")
    second = run(
        tmp_path, "b", [{"id": "y", "q": "1"}, {"id": "x", "q": "0"}], f"{JUDGE} -- echo 1"
    )
    assert changes(api.compare_runs(first, second)) == {("b",): (("1",), ())}


def test_change_in_cost_counts_reused_replies_at_their_original_cost(tmp_path):
    def ask(out, model, *options):
        with_mock(
            tmp_path, "run", "--out", out, "--tasks", AGENTS / "sums.csv", "--tasks-max", "2",
            "--judge", "grep -qx {answer}", *options,
            "--", sys.executable, AGENTS / "ask.py", model, "{question}",
        )  # fmt: skip
        return api.open_run(tmp_path / out)

    mini, nano = ask("mini", "gpt-4.1-mini"), ask("nano", "gpt-4.1-nano")
    replayed = ask("replayed", "gpt-4.1-mini", "--replay", "mini")
    assert replayed.cost_microusd == 0 < nano.cost_microusd < mini.cost_microusd
    comparison = api.compare_runs(mini, nano, replayed)
    costs = [group.changes.cost_microusd for group in comparison.groups[1:]]
    assert costs == [nano.cost_microusd - mini.cost_microusd, 0]
    assert "; cost from 0.0" in str(comparison)


def test_runs_that_cannot_be_compared_are_refused(folder, tmp_path):
    run(tmp_path, "other", [{"id": "z"}], "-- true")
    run(tmp_path, "unnamed", [{"old": "1"}], "-- true")
    run(
        tmp_path,
        "pick",
        TASKS,
        f"{JUDGE} --vary m=0,1 --pick best --failures-max 1 --parallel 1 -- false",
    )
    before = f"report --run {folder / 'before'}"
    for line, words in {
        f"--run {folder}/after/../before": "each only once",
        "--run other": "share no task",
        "--run unnamed": "neither unique IDs nor the same columns",
        "--run pick": "--pick none",
        "--run other --share copy": "--share cannot be used",
        "--run other quiz": "BATCH cannot be used",
    }.items():
        assert_refused(cli(tmp_path, f"{before} {line}"), 2, words)


@pytest.mark.parametrize("command", ["why", "logs", "calls", "resume", "retry", "pause"])
def test_other_commands_refuse_a_second_run(tmp_path, command):
    assert_refused(cli(tmp_path, f"{command} --run a --run b"), 2, "`maxwell report`")


@pytest.mark.skipif(not CHROMIUM, reason="no chromium")
def test_page_shows_the_runs_side_by_side(folder, tmp_path):
    report(folder, f"--run before --run after --html {tmp_path / 'page.html'}")

    async def check(page):
        assert await page.texts("#name") == ["before, after"]
        notes = await page.texts("#comparison-notes li")
        assert notes[0].startswith("after: 2 fixed, 1 broken")
        assert await page.texts(".task button") == [task["id"] for task in TASKS]
        assert await page.texts("th.result") == ["before", "after"]
        await open_task(page, 3)
        assert await page.texts(".card pre") == ["1", "0"]

    browse(tmp_path, check)


def test_full_page_prefers_changed_tasks(folder):
    with compared_runs([folder / "before", folder / "after"], RunObserver()) as runs:
        publications = [publication_of(run.batch, run.status, run.path) for run in runs]
        page = comparison_page(runs, publications, runs_max=6)
    assert "lists only 3 of 5 tasks" in page.omissions[0]
    assert b'"id":"broken"' in page.html
    assert b'"id":"kept"' not in page.html
    assert b'"score_counts":{"solved":5,"unsolved":5}' in page.html


def test_page_masks_and_withholds_for_each_run(tmp_path):
    rows = [{"id": "t", "key": "heldout-73915"}]
    line = "--env DB_PASSWORD --judge 'echo remark-{key}' -- sh -c 'echo said $DB_PASSWORD'"
    run(tmp_path, "a", rows, f"--reveal key {line}", DB_PASSWORD="first-battery-7731")
    run(tmp_path, "b", rows, line, DB_PASSWORD="second-battery-1377")
    report(tmp_path, "--run a --run b --html page.html")
    page = (tmp_path / "page.html").read_text()
    assert page.count("said ") >= 2
    assert not [word for word in ("battery", "heldout", str(tmp_path)) if word in page]
    assert_refused(cli(tmp_path, "report --run a --run b --html x.html --by key"), 2, "judge-only")

    report(tmp_path, "--run a --run b --html page.html --with-judge")
    page = (tmp_path / "page.html").read_text()
    assert "remark-heldout" in page
    assert "battery" not in page
