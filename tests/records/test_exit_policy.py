"""The decision after each kind of exit under `never`, `lost`, `on-failure` and `always`."""

import pytest
from msgspec.structs import replace

from maxwell.config.job_options import RESTARTS
from maxwell.records.exit_policy import NODE_LOST, SUCCEEDED, ExitFacts, JobFacts, after_exit

JOB = JobFacts(retries=2)
SPENT = replace(JOB, failures=2)
TASK = replace(JOB, is_scored=True)
PORTABLE_TASK = replace(TASK, is_portable_task=True)
FAILED = ExitFacts("finished", "exited", 1)
DECLINED = ExitFacts("finished", "exited", 75)
REJECTED = ExitFacts("finished", "wrong_answer", 1)
NO_VERDICT = ExitFacts("trapped", "judge_failed", 127)
NO_RESULTS = ExitFacts("lost", "results_missing")
SHUTDOWN = ExitFacts("killed", "node_shutdown", is_node_stopping=True)
REASSIGNED_JUDGE = ExitFacts("killed", "reassigned", has_unjudged_work=True)
TABLE = [
    (SUCCEEDED, JOB, "end end end restart"),
    (ExitFacts("bankrupt", "budget_exhausted"), JOB, "end end end restart"),
    (FAILED, JOB, "end end restart restart"),
    (FAILED, SPENT, "end end end restart"),
    (NO_RESULTS, JOB, "end end restart restart"),
    (replace(FAILED, limit_reached=True), JOB, "end end end end"),
    (replace(FAILED, needs_judge=True, limit_reached=True), JOB, "judge judge judge judge"),
    (replace(FAILED, needs_judge=True), replace(JOB, is_killed=True), "end end end end"),
    (replace(SUCCEEDED, has_verdict=True), JOB, "end end end restart"),
    (replace(SUCCEEDED, has_verdict=True), TASK, "end end end end"),
    (replace(REJECTED, has_verdict=True), TASK, "end end restart end"),
    (replace(REJECTED, has_verdict=True, lacked_space=True), PORTABLE_TASK, "end end restart end"),
    (SUCCEEDED, replace(TASK, escalates=True), "end end end end"),
    (FAILED, replace(TASK, escalates=True), "end end restart end"),
    (replace(FAILED, lacked_space=True), PORTABLE_TASK, "end restart restart restart"),
    (NO_VERDICT, JOB, "end end end end"),
    (DECLINED, JOB, "end end restart restart"),
    (DECLINED, TASK, "batch batch batch batch"),
    (replace(DECLINED, is_blocked=True), TASK, "end end end end"),
    (ExitFacts("killed", "host_memory", 137), TASK, "batch batch batch batch"),
    (ExitFacts("killed", "host_memory", 137), JOB, "batch batch restart restart"),
    (NODE_LOST, SPENT, "end restart restart restart"),
    (NODE_LOST, replace(TASK, escalates=True), "batch restart restart restart"),
    (ExitFacts("lost", "supervisor_lost"), SPENT, "end restart end restart"),
    (replace(SHUTDOWN, has_run=False), JOB, "restart restart restart restart"),
    (SHUTDOWN, replace(JOB, is_attached=True), "end end end end"),
    (replace(SHUTDOWN, needs_judge=True), TASK, "judge judge judge judge"),
    (replace(SHUTDOWN, needs_judge=True), PORTABLE_TASK, "batch batch batch batch"),
    (REASSIGNED_JUDGE, PORTABLE_TASK, "batch batch batch batch"),
    (replace(REJECTED, was_told_to_move=True), SPENT, "end end end restart"),
    (replace(NO_RESULTS, was_told_to_move=True), SPENT, "end restart restart restart"),
    (replace(REJECTED, blames_node=True), SPENT, "end restart restart restart"),
    (replace(REJECTED, lacked_space=True), PORTABLE_TASK, "end restart restart restart"),
    (replace(NO_VERDICT, lacked_space=True), JOB, "end restart restart restart"),
    (replace(FAILED, lacked_space=True), SPENT, "end end end restart"),
]


@pytest.mark.parametrize(("exited", "job", "expected"), TABLE)
def test_decision_under_each_policy(exited, job, expected):
    decisions = [after_exit(exited, replace(job, restart=policy)) for policy in RESTARTS]
    assert decisions == expected.split()
