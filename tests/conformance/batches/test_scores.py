"""In every mode, no interruption or repair changes a score or runs a finished agent again."""

from pathlib import Path

import pytest

from support.conformance.scored_batch import (
    ANSWER,
    TASKS,
    agent,
    agent_runs,
    assert_printed,
    batch,
    column,
    every_way,
)
from support.program import await_true

__all__ = ["batch"]

JUDGE = "grep -qx {answer}"
ALL_SOLVED = ["solved"] * 3


@pytest.mark.tier("ci", cases=["standalone"])
@every_way
def test_resume_keeps_a_wrong_answer_and_retry_counts_its_extra_try(batch):
    script = f"case $0 in a1) echo wrong;; b1) echo stalled; exec sleep 600;; *) {ANSWER};; esac"
    batch.start(agent(script), tasks="tasks.csv", judge=JUDGE, parallel=1)
    await_true("task b runs", lambda: b"stalled" in batch.output(2))
    batch.interrupt()
    assert batch.wait() != 0
    assert column(batch, "score") == ["unsolved", "unscored", "unscored"]
    assert_printed(batch, f"to continue, run `maxwell resume {batch.name}")

    batch.resume()
    assert batch.wait() == 1
    assert column(batch, "cause") == ["wrong_answer", "", ""]
    assert agent_runs() == ["a", "b", "c"]
    assert_printed(batch, "2 solved, 1 unsolved, 0 unscored")

    batch.retry()
    assert batch.wait() == 0
    assert column(batch, "solved_without_extra_tries") == ["0", "1", "1"]


@pytest.mark.tier("ci", cases=["node"])
@every_way
def test_corrected_judge_reads_the_saved_outputs(batch):
    batch.start(agent(), tasks="tasks.csv", judge="grpe -qx {answer}")
    assert batch.wait() == 1
    assert column(batch, "score") == ["unscored"] * 3

    batch.retry(judge=JUDGE)
    assert batch.wait() == 0
    assert column(batch, "solved_without_extra_tries") == ["1"] * 3

    batch.resume(judge="grep -qx 22")
    assert batch.wait() == 1
    assert column(batch, "score") == ["unsolved", "solved", "unsolved"]
    assert agent_runs() == ["a", "b", "c"]


@every_way
def test_new_judge_sees_the_files_and_the_output_of_an_attempt(batch):
    Path("runs").mkdir()
    Path("one.csv").write_text("id,answer\na,11\n")
    batch.start(agent(), tasks="one.csv", cwd="runs/{id}/{attempt}", judge="false")
    assert batch.wait() == 1

    batch.resume(judge=f"{JUDGE} && test -s a1.ran")
    assert batch.wait() == 0
    assert agent_runs() == ["a"]


@every_way
def test_broken_judge_stops_before_the_second_step(batch, way):
    options = {"escalate": "model=small,medium,large", "judge": "python3 misspelt.py {answer}"}
    if way in ("confine", "vm"):  # A sandboxed job must not be able to create the script.
        options |= {"cwd": "runs/{id}", "judge": "python3 ../../misspelt.py {answer}"}
    batch.start(agent(), tasks="tasks.csv", **options)
    assert batch.wait() == 1
    assert_printed(batch, "can't open file")

    batch.resume(judge=JUDGE)
    assert batch.wait() == 0
    assert column(batch, "score") == ALL_SOLVED
    assert agent_runs() == ["a small", "b small", "c small"]


@every_way
def test_failed_setup_is_unscored_and_continues_after_a_repair(batch):
    command = agent(f'(: "${{CHECKOUT?}}") && {ANSWER}')
    batch.start(command, tasks="tasks.csv", judge=JUDGE, escalate="model=small,large")
    assert batch.wait() == 1
    assert column(batch, "score") == ["unscored"] * 3
    assert_printed(batch, "CHECKOUT: parameter not set")
    assert agent_runs() == ["a small", "b small", "c small"]

    batch.resume(env={"CHECKOUT": "yes"})
    assert batch.wait() == 0
    assert column(batch, "solved_without_extra_tries") == ["1"] * 3


@every_way
def test_retry_of_chosen_tasks_is_an_extra_try(batch):
    command = agent(f'test -n "$REPAIRED" && {ANSWER}')
    batch.start(command, tasks="tasks.csv", judge=JUDGE, escalate="model=small,large")
    assert batch.wait() == 1
    assert column(batch, "cause") == ["exited"] * 3
    assert_printed(batch, "--task ID")
    before = agent_runs()

    batch.retry(task=["a", "c"], env={"REPAIRED": "yes"}, allow_new_agent=True)
    batch.wait()
    assert [
        (row["score"], row["extra_tries"], row["solved_without_extra_tries"])
        for row in batch.rows()
    ] == [("solved", "1", "0"), ("unsolved", "0", "0"), ("solved", "1", "0")]
    assert agent_runs() == sorted([*before, "a small", "c small"])


@every_way
def test_exit_code_75_leaves_a_task_on_its_step(batch):
    """It comes from the judge of task a, and from the command of task b."""
    command = agent('test "$MAXWELL_TASK_ID$REPAIRED" != b || (exit 75)')
    judge = 'test {id}"$REPAIRED" != a || exit 75'
    options = {"escalate": "model=small,large", "parallel": 1}
    batch.start(command, tasks="tasks.csv", judge=judge, **options)
    assert batch.wait() == 1
    assert column(batch, "score") == ["unscored", "unscored", "solved"]
    assert agent_runs() == ["a small", *["b small"] * 3, "c small"]

    batch.resume(env={"REPAIRED": "yes"}, allow_new_agent=True)
    assert batch.wait() == 0
    assert column(batch, "solved_without_extra_tries") == ["1"] * 3
    assert agent_runs() == ["a small", *["b small"] * 4, "c small"]


@every_way
def test_pilot_grows_to_its_list_and_then_by_added_rows(batch):
    Path("tasks.csv").write_text(TASKS.removesuffix("c,33\n"))
    batch.start(agent(), tasks="tasks.csv", tasks_max=1)
    assert batch.wait() == 0
    assert agent_runs() == ["a"]

    batch.resume()
    assert batch.wait() == 0
    assert agent_runs() == ["a", "b"]

    Path("tasks.csv").write_text(TASKS)
    batch.resume(tasks="tasks.csv")
    assert batch.wait() == 0
    assert column(batch, "score") == ALL_SOLVED
    assert agent_runs() == ["a", "b", "c"]
