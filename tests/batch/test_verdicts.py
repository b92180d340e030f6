"""An attempt is unsolved only if its job had a fair chance, and some failures end the batch."""

import msgspec
import pytest
from msgspec.structs import replace

from maxwell.batch.core.cursor import BatchCursor
from maxwell.records.exit_causes import Cancellation
from maxwell.records.exit_status import JOB_TIMEOUT, ExitStatus
from maxwell.records.judge_rules import judged_status
from maxwell.records.uncounted_calls import no_calls_warning
from maxwell.util.file_trees.write_back.report import RENAMED
from support.batch.driver import (
    CENT,
    LOST,
    SOLVED,
    WRONG,
    billed,
    history,
    new_batch,
    outcomes,
    run,
)

BROKEN_JUDGE = replace(WRONG, outcome="trapped", cause="judge_failed", exit_code=127)
CUT = billed(SOLVED, truncated=1)
TOO_LARGE = replace(WRONG, outcome="out_of_memory", cause="memory_max")
BANKRUPT = replace(WRONG, outcome="bankrupt", cause="budget_exhausted")


def exit_with(code):
    return ExitStatus("finished", "exited", "", code)


@pytest.mark.parametrize(
    ("command", "judge", "cause", "exit_code"),
    [
        (exit_with(5), exit_with(0), "exited", 0),
        (JOB_TIMEOUT, exit_with(0), "exited", 0),
        (JOB_TIMEOUT, exit_with(1), "timeout", None),
        (exit_with(0), exit_with(1), "wrong_answer", 1),
        (exit_with(0), exit_with(139), "wrong_answer", 139),
        (exit_with(0), exit_with(127), "judge_failed", 127),
        (exit_with(0), exit_with(137), "judge_failed", 137),
        (exit_with(0), JOB_TIMEOUT, "judge_failed", None),
        (exit_with(0), ExitStatus("trapped", "signal", ""), "judge_failed", None),
    ],
)
def test_judge_decides_the_status_of_its_job(command, judge, cause, exit_code):
    status = judged_status(command, judge)
    assert (status.cause, status.exit_code) == (cause, exit_code)


@pytest.mark.parametrize(
    ("exited", "options", "verdict", "cause"),
    [
        (SOLVED, {}, "solved", ""),
        (WRONG, {}, "unsolved", "exited"),
        (None, {}, "interrupted", "start_failed"),
        (LOST, {}, "interrupted", "node_lost"),
        (replace(WRONG, outcome="deadline", cause="timeout"), {}, "unsolved", "timeout"),
        (replace(WRONG, outcome="bankrupt", cause="loop"), {}, "unsolved", "loop"),
        (billed(WRONG, last_error="404"), {}, "interrupted", "exited"),
        (billed(WRONG, last_error="400 unsupported_value"), {}, "interrupted", "exited"),
        (billed(WRONG, last_error="400 context_length_exceeded"), {}, "unsolved", "exited"),
        (TOO_LARGE, {}, "unsolved", "memory_max"),
        (TOO_LARGE, {"has_default_memory_max": True}, "interrupted", "memory_max"),
        (replace(WRONG, setback="paused"), {}, "interrupted", "exited"),
        (replace(WRONG, cause="timeout", setback="crowded"), {}, "interrupted", "timeout"),
        (replace(WRONG, cause="loop", setback="paused"), {}, "unsolved", "loop"),
        (BANKRUPT, {}, "interrupted", "budget_exhausted"),
        (replace(BANKRUPT, has_spent_default_budget=True), {}, "unsolved", "budget_exhausted"),
        (billed(WRONG, error="404"), {}, "unsolved", "exited"),
        (billed(SOLVED, blocker="key"), {}, "interrupted", "provider_key"),
        (billed(WRONG, refused=1), {"spend_max": CENT}, "unsolved", "exited"),
        (billed(WRONG, refused=1), {"spend_max": 9 * CENT}, "interrupted", "exited"),
        (billed(WRONG, refused=1, refusal="unbounded"), {}, "unsolved", "exited"),
        (CUT, {"spend_max": CENT}, "unsolved", "spend_max"),
        (CUT, {"total": CENT}, "interrupted", "spend_max"),
        (CUT, {"total": CENT, "judge": "check"}, "interrupted", "spend_max"),
        (CUT, {"spend_max": CENT, "judge": "check"}, "solved", ""),
        (BROKEN_JUDGE, {"judge": "check"}, "interrupted", "judge_failed"),
    ],
)
def test_only_a_wrong_answer_moves_a_task_to_the_next_step(exited, options, verdict, cause):
    batch = new_batch(1, escalate="m=a,b", **options)
    run(batch, exited)
    assert history(batch, 1) == [(0, verdict)]
    assert batch.result(1).cause == cause
    assert batch.result(1).next_step == (1 if verdict == "unsolved" else 0)


@pytest.mark.parametrize(
    ("exits", "options", "cause"),
    [
        ([billed(WRONG, blocker="key")], {}, "provider_key"),
        ([billed(WRONG, blocker="credit")], {}, "provider_credit"),
        ([billed(WRONG, blocker="grant")], {}, "budget_exhausted"),
        ([WRONG, SOLVED, WRONG, LOST, WRONG], {"failures_max": 2}, "failures_max"),
        ([BROKEN_JUDGE], {"judge": "check"}, "judge_failed"),
        ([SOLVED, *[BROKEN_JUDGE] * 3], {"judge": "check"}, "judge_failed"),
        ([replace(BROKEN_JUDGE, exit_code=137)] * 3, {"judge": "check"}, "judge_failed"),
        ([billed(WRONG, 0, blocker="total")] * 3, {"total": CENT}, "spend_max"),
    ],
)
def test_last_of_these_failures_cancels_the_queue(exits, options, cause):
    batch = new_batch(len(exits) + 1, **options)
    run(batch, *exits)
    assert batch.cursor.cancellation.cause == cause
    assert outcomes(batch)[-2:] == ["failed", "cancelled"]


def stopped_by(blocker):
    batch = new_batch(3, total=CENT)
    run(batch, billed(WRONG, blocker=blocker))
    assert batch.queued == 0
    return batch


@pytest.mark.parametrize(("blocker", "queued"), [("total", 2), ("daily", 0)])
def test_higher_total_restores_only_what_the_total_cancelled(blocker, queued):
    batch = stopped_by(blocker)
    batch.cursor.cancellation = batch.cursor.cancellation._replace(reason="other words")
    batch.raise_total(9 * CENT, has_job_limit=False)
    assert (batch.queued, batch.config.spend_max_microusd) == (queued, 9 * CENT)


def test_higher_total_does_not_undo_a_later_kill():
    batch = stopped_by("total")
    batch.cursor.cancel(Cancellation("killed", batch.cursor.cancellation.reason, "spend_max"))
    batch.raise_total(9 * CENT, has_job_limit=True)
    assert (batch.queued, batch.config.spend_max_microusd) == (0, CENT)


@pytest.mark.parametrize(
    ("reason", "is_total"),
    [
        ("the batch's --total-spend-max does not cover a call", True),
        ("the account's daily limit is spent", False),
    ],
)
def test_cursor_of_release_0_4_says_whether_its_total_stopped_it(reason, is_total):
    stored = {"cancellation": ["bankrupt", reason, "spend_max"]}
    assert msgspec.convert(stored, BatchCursor).is_stopped_by_total is is_total


def test_failures_are_grouped_by_their_fields():
    missing = replace(LOST, cause="results_missing", reason="other words")
    killed = replace(LOST, outcome="killed", cause="kill_requested", reason=RENAMED)
    batch = new_batch(3)
    run(batch, missing, replace(missing, has_conflicts=True), killed)
    assert batch.cursor.failures == {"results_missing": 1, RENAMED: 1, "kill_requested": 1}


def test_failed_job_without_calls_leaves_the_warning_to_the_batch():
    batch = new_batch(2, spend_max=CENT)
    warning = no_calls_warning(batch.config)
    batch.cursor.add_warnings(replace(WRONG, warnings=(warning, "other")), batch.template)
    assert (batch.cursor.warnings, batch.cursor.no_calls_warning) == (["other"], warning)
    batch.cursor.add_warnings(replace(SOLVED, warnings=(warning, "other")), batch.template)
    assert batch.cursor.warnings == ["other", warning]
