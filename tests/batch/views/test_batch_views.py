"""Explains batches, estimates their time left, and exports their tasks."""

import pytest
from msgspec.structs import replace

from maxwell.batch.core.verdicts import BLOCKERS
from maxwell.batch.runs.exported_tasks import all_tasks
from maxwell.batch.views.advice import cut_warning, ending_hint
from maxwell.batch.views.explanation import detail_lines, excess_lines, progress_line
from maxwell.batch.views.summary import batch_lines, explain_batch, short_bill
from maxwell.batch.views.task_table import TaskTable
from maxwell.errors import NodeError
from maxwell.records.model_bill import ModelBill
from maxwell.records.task_results import Task, TaskResult
from support.batch.sample_status import batch
from support.views.sample_job import JOB

TASK = Task(index=1, name="eval-1", result=TaskResult(outcome="queued"))


def test_estimate_ignores_successes_before_a_retry():
    status = batch(succeeded=80, earlier_successes=70, queued=18, active=2)
    assert "about 20" in progress_line(status)
    assert "left" not in progress_line(batch(succeeded=70, earlier_successes=70, queued=30))


def test_estimate_stops_at_the_total():
    status = batch(10**6, succeeded=10, queued=88, active=2, total_spend_max_microusd=3 * 10**6)
    line = progress_line(status)
    assert "1.00 USD of 3.00 USD, about 20" in line
    assert line.endswith("the total covers about 20 more")


@pytest.mark.parametrize(("limit", "is_over"), [(100_000, True), (480_000, False)])
def test_overrun_is_not_blamed_on_a_total_that_covers_the_bill(limit, is_over):
    status = batch(110_000, total_spend_max_microusd=limit)
    models = (replace(status.models[0], overrun_microusd=10_000),)
    (line,) = excess_lines(replace(status, models=models, has_soft_limit=True))
    assert "by 0.01 USD" in line
    assert ("not the current total" not in line) == is_over


def test_hint_names_the_total_when_nothing_was_cancelled():
    failures = {"the batch's --total-spend-max does not cover a call": 1}
    status = batch(
        990_000, succeeded=99, failed=1, failures=failures, total_spend_max_microusd=10**6
    )
    assert not ending_hint(status)
    assert ending_hint(replace(status, outcome="finished")) == (
        "to continue, run `maxwell resume eval --total-spend-max 1.02USD`"
    )


@pytest.mark.parametrize(
    ("failures", "advice"),
    [
        ({BLOCKERS["daily"][1]: 4, "shortened for --total-spend-max": 1}, "maxwell account limit"),
        ({"results_missing": 5}, "start any node that is down"),
    ],
)
def test_hint_names_the_remedy_that_comes_first(failures, advice):
    status = batch(10**5, failed=5, failures=failures, total_spend_max_microusd=10**7)
    hint = ending_hint(replace(status, outcome="finished"))
    assert advice in hint
    assert hint.endswith("run `maxwell resume eval`")


@pytest.mark.parametrize(("others", "job"), [({}, "eval-7"), ({"timeout": 1}, "JOB")])
def test_hint_explains_a_loop_before_a_retry(others, job):
    failures = {"loop": 2 - len(others)} | others
    status = batch(succeeded=98, failed=2, failures=failures, failed_indexes=(7, 9))
    hint = ending_hint(replace(status, outcome="finished"))
    assert f"see `maxwell why {job}` first; for extra tries " in hint
    assert hint.endswith("run `maxwell retry eval`")


def test_a_status_without_scores_shows_no_estimate_as_its_score():
    status = batch(failed=3, failures={"loop": 1, "timeout": 2})
    outcome, *failures = explain_batch(status).splitlines()[:3]
    assert outcome.endswith(": 0 solved, 3 unsolved or unscored")
    assert failures == ["not solved: 2 × timed out", "not solved: 1 × stopped in a loop"]
    assert batch_lines([status], None)[0].split()[3:6] == ["solved", "unsolved", "unscored"]


@pytest.mark.parametrize(
    ("blocker", "advice"), [("total", "eval --total-spend-max"), ("daily", "account limit")]
)
def test_batch_with_a_cut_reply_gives_its_advice_once(blocker, advice):
    status = batch(10**5, failed=1, failures={BLOCKERS[blocker][1]: 1}, total_spend_max_microusd=1)
    models = (replace(status.models[0], truncated=1),)
    text = explain_batch(replace(status, outcome="finished", models=models))
    assert text.count("maxwell resume") == text.count(advice) == 1


@pytest.mark.parametrize(
    ("kind", "basis"),
    [("server_cpu", "modelled from the model server's CPU"), ("default_estimate", "estimated")],
)
def test_why_and_the_summary_state_the_same_energy(kind, basis):
    bill = ModelBill(provider="openai", model="m", calls=1, energy_uj=29 * 10**6, energy_kind=kind)
    status = replace(batch(succeeded=1), models=(bill,), energy_uj=10**6, used_uj=30 * 10**6)
    energy = next(line for line in short_bill(status) if line.startswith("used 30"))
    assert basis in energy
    assert energy in explain_batch(status)


def test_details_give_bits_per_joule():
    failures, delays_ns = {"exit code 2": 1, "timeout": 5}, {"tokens": 10**9}
    status = batch(10**6, succeeded=4, failed=6, failures=failures, delays_ns=delays_ns)
    lines = detail_lines(replace(status, used_uj=8 * 10**6, bits_q32=16 << 32))
    assert lines[0].startswith("per solved task: 0.25 USD and 2")
    assert lines[1].endswith("or 2.00 bits per joule")
    assert lines[2].startswith("time lost to the limit on tokens: 1")


def test_adopted_result_of_a_single_job_is_explained():
    assert explain_batch(replace(JOB, outcome="finished", exit_code=0)).startswith(
        "eval-1 finished"
    )


def test_input_columns_keep_their_values_and_stay_text():
    table = TaskTable(["name", "task_name", "=x"])
    assert (
        table.csv_header()
        .decode("utf-8-sig")
        .startswith("index,name,task_task_name,task_name,'=x,")
    )
    task = replace(TASK, values={"name": "a", "task_name": "b", "=x": "@c"})
    assert table.csv_rows([task]).startswith(b"1,eval-1,a,b,'@c,queued,")


def test_table_that_breaks_off_is_an_error():
    with pytest.raises(NodeError, match="after 1 of 2 tasks"):
        list(all_tasks(iter([TASK]), "eval", 2))


@pytest.mark.parametrize(("spent_microusd", "raises_total"), [(10**5, False), (6 * 10**6, True)])
def test_cut_reply_is_not_blamed_on_a_total_with_room(spent_microusd, raises_total):
    failures = {"a reply was shortened to fit in --total-spend-max or another limit": 1}
    status = batch(succeeded=99, failed=1, failures=failures, total_spend_max_microusd=10**7)
    bill = replace(status.models[0], cost_microusd=spent_microusd, truncated=1)
    advice = cut_warning(replace(status, outcome="finished", models=(bill,)))
    assert ("eval --total-spend-max" in advice) == raises_total
    assert ("energy" in advice) != raises_total


def test_explanation_counts_the_changed_requests_of_all_models():
    models = tuple(ModelBill(provider="openai", model=name, max_lowered=2) for name in "ab")
    text = explain_batch(replace(batch(active=2), models=models))
    assert "changes to requests: lowered the output maximum in 4 calls\n" in text
