"""The exact part of a total that must be left for another task to start."""

from bisect import bisect_left

import pytest
from msgspec.structs import replace

from maxwell.batch.core import total
from maxwell.batch.core.agenda import Agenda
from maxwell.batch.core.cost_samples import CostSamples, CostSpread
from maxwell.batch.core.index_queue import IndexQueue
from maxwell.batch.core.stop_rules import after_failure
from maxwell.batch.core.total import Spending
from maxwell.records.task_results import AttemptWork, TaskAttempt, TaskResult
from support.batch.driver import LOST, SOLVED, WRONG, billed, new_batch, spending

USD = 1_000_000
TOTAL = 100_000 * USD
SOFT = {"has_soft_limit": True}
STEPS = {"escalate": "m=a,b"}
PAID = billed(SOLVED, 100)
UNSOLVED = billed(WRONG, 100)


def batch_with(ended, running, *, count=1_000, parallel=1_000, **options):
    batch = new_batch(count, total=TOTAL, parallel=parallel, **options)
    for exited in ended:
        batch.end_attempt(batch.start_attempt(spending(batch)), exited)
    for _ in range(running):
        batch.start_attempt(spending(batch))
    return batch


def with_rest(batch, left, running_microusd=0):
    spent = spending(batch).spent_microusd + running_microusd
    return Spending(spent, withheld_microusd=TOTAL - spent - left)


def needed(batch, running_microusd=0):
    """Returns the least rest of the total with which another attempt starts."""

    def has_room(left):
        return batch.total_has_room(with_rest(batch, left, running_microusd))

    return bisect_left(range(TOTAL), True, key=has_room)


@pytest.mark.parametrize("options", [{}, STEPS])
def test_batch_without_a_total_always_has_room(options):
    assert new_batch(1, **options).total_has_room(Spending(TOTAL))


@pytest.mark.parametrize("options", [{}, STEPS])
@pytest.mark.parametrize(
    ("ended", "running", "running_microusd", "left"),
    [
        pytest.param([], 0, 0, 1, id="first task"),
        pytest.param([], 1, 0, 1, id="second task"),
        pytest.param([], 2, 0, 3 * USD, id="a dollar for each further task"),
        pytest.param([], 1, 50, 4 * 50, id="only running tasks have paid"),
        pytest.param([SOLVED], 2, 0, 1, id="a free success adds a task"),
        pytest.param([PAID] * 2, 0, 0, 100, id="mean cost"),
        pytest.param([UNSOLVED] * 2, 2, 60, 7 * 130, id="three means per running task"),
    ],
)
def test_hard_total(options, ended, running, running_microusd, left):
    assert needed(batch_with(ended, running, **options), running_microusd) == left


@pytest.mark.parametrize("options", [SOFT, SOFT | STEPS])
@pytest.mark.parametrize(
    ("ended", "running", "running_microusd", "left"),
    [([PAID], 0, 50, 1), ([], 9, 0, 1), ([PAID] * 2, 3, 50, 301), ([PAID] * 2, 3, 400, 401)],
)
def test_soft_total(options, ended, running, running_microusd, left):
    assert needed(batch_with(ended, running, **options), running_microusd) == left


def test_own_limit_replaces_the_assumed_cost():
    assert needed(batch_with([], 2, spend_max=500)) == 1_500
    assert total.first_jobs(new_batch(1).config, 9 * USD, USD) == 9


def test_unconfirmed_cost_that_the_ledger_has_refunded_gives_no_negative_estimate():
    batch = batch_with([billed(SOLVED, 100, unconfirmed_microusd=100)], 0)
    assert "-" not in IndexQueue(batch.cursor, batch.results).describe_cost(
        batch.config, Spending()
    )


def test_first_task_to_end_is_not_charged_with_the_spending_of_a_wide_batch():
    assert needed(batch_with([PAID], 64), 2 * USD) == 65 * USD


@pytest.mark.parametrize(
    ("call_microusd", "jobs"),
    [
        pytest.param(0, 20, id="no call yet"),
        pytest.param(100, 20, id="cheap calls may begin a long task"),
        pytest.param(2_000, 10, id="costly calls"),
        pytest.param(20_000, 4, id="very costly calls"),
    ],
)
def test_first_calls_set_the_first_jobs(call_microusd, jobs):
    batch, calls = new_batch(200, total=20 * USD), Spending(call_microusd=call_microusd)
    assert total.early_jobs(batch.config, calls, 20 * USD) == jobs


@pytest.mark.parametrize(
    ("samples", "running", "running_microusd", "left"),
    [
        pytest.param(4, 39, 0, 40 * 189, id="mean of the samples"),
        pytest.param(99, 39, 0, 40 * 120, id="many equal samples"),
        pytest.param(4, 39, 39 * 200, 40 * 378, id="mean of the running tasks"),
        pytest.param(4, 64, 0, 61 * USD, id="too many tasks per sample"),
        pytest.param(3, 9, 0, 7 * USD, id="too few samples"),
    ],
)
def test_samples_start_what_the_total_can_finish(samples, running, running_microusd, left):
    assert needed(batch_with([PAID] * samples, running), running_microusd) == left


def test_uneven_samples_keep_more_for_each_running_task():
    uneven = [billed(SOLVED, 10), billed(SOLVED, 190)] * 50
    assert needed(batch_with(uneven, 39)) > 2 * needed(batch_with([PAID] * 100, 39))


@pytest.mark.parametrize(
    ("readings", "variance_ppm"),
    [
        pytest.param([(1, 100)], 0, id="one sample"),
        pytest.param([(1, 0), (2, 0)], 0, id="free tasks"),
        pytest.param([(1, 100), (2, 100)], 2_000_000, id="a free task is a sample"),
        pytest.param([(1, 100), (2, 50), (3, 150)], 0, id="a corrected bill is no sample"),
        pytest.param([(3, 1), (6, 2)], 0, id="rounding"),
    ],
)
def test_variance_of_few_samples(readings, variance_ppm):
    spread = CostSpread()
    for reading in (0, 0), *readings:
        spread.observe(*reading)
    assert spread.variance_ppm == variance_ppm


@pytest.mark.parametrize(("left", "has_room"), [(0, False), (3, True)])
def test_free_samples_start_nothing_under_a_spent_total(left, has_room):
    samples = CostSamples(4, 0)
    samples.on_start(5)
    samples.on_start(6)
    assert samples.has_room(4, 0, 0, left) == has_room


def test_samples_of_the_first_step_do_not_start_a_later_one():
    assert needed(batch_with([UNSOLVED] * 4, 2, count=6, **STEPS)) == 4_000


def test_samples_of_the_first_step_do_not_spend_what_a_later_one_needs():
    batch = batch_with([UNSOLVED] * 6, 5, count=10, **STEPS)
    batch.end_attempt(10, LOST)
    assert needed(batch) == 100 + 3 * 4 * 100


@pytest.mark.parametrize(
    ("ended", "running", "count", "left"),
    [
        pytest.param([UNSOLVED], 0, 1, 100, id="untried step costs as much as the last"),
        pytest.param([UNSOLVED], 1, 2, 4_000, id="untried step spares the running first"),
        pytest.param([UNSOLVED, billed(LOST, 300)], 0, 1, 300, id="lost attempt"),
        pytest.param([UNSOLVED] * 2 + [billed(SOLVED, 10)], 0, 2, 10, id="cheap success"),
        pytest.param([UNSOLVED] * 2 + [billed(WRONG, 10)], 0, 2, 10, id="cheap failure"),
        pytest.param([billed(WRONG, USD)] * 3, 2, 3, 126 * USD, id="third try of a new step"),
        pytest.param([billed(WRONG, USD)], 3, 9, 12 * USD, id="first step"),
    ],
)
def test_later_step(ended, running, count, left):
    assert needed(batch_with(ended, running, count=count, **STEPS)) == left


@pytest.mark.parametrize("verdict", [SOLVED, WRONG])
def test_step_with_a_result_need_not_spare_the_first(verdict):
    batch = batch_with([UNSOLVED] * 2, 1, count=3, **STEPS)
    batch.end_attempt(batch.start_attempt(spending(batch)), billed(verdict, 500))
    assert needed(batch) == 500 + 3 * 100
    assert needed(batch, -50) == 500 + 3 * 100, "a refund does not lower the estimate"


def test_spending_of_running_attempts_is_divided_by_the_costs_of_their_steps():
    batch = batch_with([UNSOLVED] * 3, 1, count=4, **STEPS)
    batch.end_attempt(batch.start_attempt(spending(batch)), billed(SOLVED, 500))
    batch.start_attempt(spending(batch))
    assert needed(batch, 1_800) == 4 * (500 + 1_500) + 3 * (100 + 300 // 3)


@pytest.mark.parametrize("options", [{}, SOFT])
@pytest.mark.parametrize(("left", "step"), [(3_999, 1), (4_000, 2)])
def test_untried_step_spares_the_tasks_that_wait_for_an_earlier_one(options, left, step):
    ended = [billed(WRONG, 1)] * 20 + [UNSOLVED] * 16
    batch = batch_with([], 0, count=20, escalate="m=a,b,c", **options)
    for exited in ended:
        batch.end_attempt(batch.start_attempt(with_rest(batch, 3_999)), exited)
    assert batch.result(batch.start_attempt(with_rest(batch, left))).next_step == step


@pytest.mark.parametrize(
    ("failures", "spent", "limit", "ends"),
    [(2, 49, 100, False), (3, 49, 100, True), (2, 50, 100, True), (1, 0, None, True)],
)
def test_few_oversized_tasks_do_not_end_a_batch_that_has_most_left(failures, spent, limit, ends):
    batch = batch_with([billed(WRONG, spent)] + [WRONG] * (failures - 1), 0)
    config = replace(batch.config, total_spend_max_microusd=limit)
    assert bool(after_failure(config, batch.cursor, batch.result(1), "total")) == ends


@pytest.mark.parametrize(
    ("options", "is_paced"),
    [({}, False), ({"total": USD}, True), ({"total": USD, **SOFT}, False)],
)
def test_only_a_hard_total_paces_the_starts(options, is_paced):
    assert total.has_pacing_limit(new_batch(1, **options).config) == is_paced


@pytest.mark.parametrize(
    ("options", "running", "advises"), [({}, 2, False), ({}, 3, True), (SOFT, 3, False)]
)
def test_wait_for_the_first_costs_advises_a_limit_per_job(options, running, advises):
    batch = batch_with([], running, **options)
    text = total.describe_wait(batch.config, batch.cursor, Spending(TOTAL - 3 * USD))
    assert ("a --spend-max for each job" in text) == advises
    assert text.endswith("this needs no action") != advises


@pytest.mark.parametrize(("options", "withheld"), [({}, 5), (SOFT, 0)])
def test_shortfall_names_the_total_and_what_is_withheld(options, withheld):
    config = new_batch(1, total=7 * USD, **options).config
    text = total.describe_shortfall("it", config, Spending(0, withheld), "")
    assert "--total-spend-max 7" in text
    assert ("soft" in text, "withheld" in text) == (bool(options), bool(withheld))


def test_higher_total_does_not_undo_a_pause():
    batch = batch_with([billed(WRONG, TOTAL, blocker="total")], 0)
    batch.pause("holder")
    batch.raise_total(2 * TOTAL, has_job_limit=False)
    assert batch.queued == 0


def test_higher_total_does_not_undo_a_stop_for_failures():
    batch = batch_with([billed(WRONG, blocker="total")], 0, failures_max=1)
    batch.raise_total(2 * TOTAL, has_job_limit=False)
    assert batch.queued == 0


def test_judge_starts_although_the_total_is_spent():
    batch = batch_with([], 0)
    attempt = TaskAttempt(number=1, verdict="interrupted", work=AttemptWork(awaits_judge=True))
    queued = [(1, TaskResult(outcome="queued", history=(attempt,)))]
    assert Agenda(batch.cursor, batch.results, queued).has_room(batch.config, Spending(TOTAL))


def overtaken_batch(slow, samples, running):
    """Returns a batch whose first tasks still run, and whose list no small total covers."""
    batch = batch_with([], slow, count=100_000)
    for _ in range(samples):
        batch.end_attempt(batch.start_attempt(spending(batch)), PAID)
    for _ in range(running - slow):
        batch.start_attempt(spending(batch))
    return batch


@pytest.mark.parametrize(("slow", "left"), [(0, 10 * 189), (1, 10 * 189), (2, 6 * USD)])
def test_tasks_that_overtake_several_others_are_no_samples(slow, left):
    assert needed(overtaken_batch(slow, 4, 9)) == left
