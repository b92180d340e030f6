"""A pick runs only what helps to choose a variant, and its rows lead to the same conclusion."""

from collections import Counter
from random import Random

import msgspec
import pytest
from msgspec.structs import replace

from maxwell.batch.comparison.groups import ComparisonBuilder
from maxwell.batch.core import pick_queue
from maxwell.batch.core.batch import Batch
from maxwell.batch.core.cluster_exits import correct, count_exit
from maxwell.batch.core.cursor import BatchCursor
from maxwell.batch.core.pick_rule import assess
from maxwell.batch.core.pick_table import PickTable
from maxwell.batch.views.advice import ending_hint
from maxwell.batch.views.pick_summary import pick_summary
from maxwell.records.call_approvals import CallUsage
from maxwell.records.exit_causes import Cancellation
from maxwell.records.judging import CLEAN_EXIT, Judging
from maxwell.records.model_bill import YIELDED_ERROR, ModelBill
from maxwell.records.pick import WARM_UP_TASKS, Pick
from maxwell.records.task_results import Task, TaskResult
from support.batch.driver import (
    CENT,
    LOST,
    SOLVED,
    WRONG,
    billed,
    planned,
    resumed,
    retried,
)
from support.batch.driver import spending as spent
from support.batch.picks import (
    MODELS,
    agent,
    drive,
    in_turn,
    model_of,
    picking,
    place_of,
    report,
    rows,
    start_all,
    status,
)

UNSCORED = replace(SOLVED, outcome="trapped", cause="start_failed", exit_code=None)
KILLED = replace(SOLVED, outcome="killed", cause="kill_requested", exit_code=None)
OUT_OF_MEMORY = replace(SOLVED, outcome="killed", cause="host_memory", exit_code=137)


def judged(is_accepted, grade=None, code=1):
    code = 0 if is_accepted else code
    judging = Judging(command=CLEAN_EXIT, has_verdict=code != 75, exit_code=code, grade=grade)
    exited = replace(SOLVED, exit_code=code, judging=judging)
    if not judging.has_verdict:
        return replace(exited, outcome="trapped", cause="judge_failed")
    return replace(exited, cause="wrong_answer") if code else exited


def choice(batch):
    return report(batch).variants[batch.cursor.pick.choice].values["model"]


def runs(batch, started):
    return Counter(model_of(batch, index) for index in started)


def restarted(batch):
    """Returns the batch as a node loads it."""
    cursor = msgspec.json.decode(msgspec.json.encode(batch.cursor), type=BatchCursor)
    return Batch(batch.template, cursor, batch.results)


def check_consistent(batch):
    progress, table = status(batch).batch, rows(batch)
    counts = Counter("skipped" if row.is_skipped else row.outcome for row in table.values())
    for name in ("queued", "active", "succeeded", "failed", "cancelled", "skipped"):
        assert getattr(progress, name) == counts[name], name
    assert not any(row.history for row in table.values() if row.is_skipped)
    if progress.pick is not None:
        assert report(batch).pick == progress.pick


@pytest.mark.parametrize("parallel", [1, 8, 1_024])
def test_cheapest_within_the_margin_is_picked_and_the_rest_is_skipped(parallel):
    batch = picking(MODELS, 1_000, parallel=parallel)
    counts = runs(batch, drive(batch, agent(MODELS)))
    assert (choice(batch), batch.cursor.pick.is_decided) == ("fair", True)
    assert counts["weak"] == WARM_UP_TASKS
    assert counts["dear"] < counts["fair"] < 500
    check_consistent(batch)
    ended = status(batch)
    assert (ended.exit_code, ended.cause, ended.batch.cancelled) == (0, "exited", 0)
    assert (ended.batch.score_counts["unscored"], ended.batch.has_unfinished) == (0, False)
    saved = sum((1_000 - counts[model]) * cost for model, (_, cost) in MODELS.items())
    assert report(batch).saved_microusd == saved


@pytest.mark.parametrize(
    ("goal", "margin", "expected"),
    [("best", None, "top"), ("cheapest", None, "top"), ("cheapest", 30, "cheap")],
)
def test_goal_and_margin_decide_between_quality_and_cost(goal, margin, expected):
    models = {"cheap": (0.7, CENT), "top": (0.9, 10 * CENT)}
    batch = picking(models, goal=goal, margin=margin)
    drive(batch, agent(models))
    assert choice(batch) == expected


@pytest.mark.parametrize(("local_microusd", "expected"), [(0, "hosted"), (1, "local")])
def test_cost_is_in_joules_unless_every_variant_has_a_price(local_microusd, expected):
    exits = {
        "local": billed(replace(SOLVED, used_uj=900), local_microusd),
        "hosted": billed(replace(SOLVED, used_uj=100), CENT),
    }
    batch = picking(exits)
    drive(batch, lambda batch, index: exits[model_of(batch, index)])
    assert (choice(batch), batch.cursor.pick.is_priced) == (expected, bool(local_microusd))


def test_tie_runs_to_the_end_of_the_list_and_stays_open():
    batch = picking(MODELS, 40, "best")
    counts = runs(batch, drive(batch, agent(MODELS)))
    assert counts == {"weak": WARM_UP_TASKS, "fair": 40, "dear": 40}
    pick = batch.cursor.pick
    assert (pick.has_ended, pick.is_decided, {pick.choice, *pick.rivals}) == (True, False, {1, 2})


def test_high_parallelism_starts_only_the_first_tasks_until_results_arrive():
    batch = picking(MODELS, parallel=1_024)
    started = start_all(batch)
    assert started == [batch.cursor.index_at(turn) for turn in range(1, 3 * WARM_UP_TASKS + 1)]
    assert batch.awaits_results


def test_quick_successes_do_not_count_before_an_earlier_slow_failure():
    batch = picking(["a", "b"], goal="best", parallel=1_024)
    slow, *others = start_all(batch)
    for index in others:
        batch.end_attempt(index, SOLVED)
    assert [variant.tasks for variant in report(batch).variants] == [0, 12]
    assert (batch.has_next, batch.cursor.pick.is_decided) == (False, False)
    batch.end_attempt(slow, WRONG)
    assert [variant.mean for variant in report(batch).variants] == [11 / 12, 1]


def test_variant_does_not_lead_because_its_few_tasks_were_easy():
    scores = [1, 1, 1, 0] * 3 + [1, 0] * 24
    table = PickTable({"model": ["few", "a", "b"]})
    for turn in range(1, 3 * len(scores) + 1):
        task, variant = divmod(turn - 1, 3)
        if variant or task < WARM_UP_TASKS:
            outcome = "succeeded" if scores[task] else "failed"
            table.record(turn, TaskResult(outcome=outcome, cause="exited"))
    assert [column.totals[-1].mean for column in table.columns] == [0.75, 0.55, 0.55]
    pick, estimates, _ = assess(Pick(goal="best"), table, len(scores))
    assert estimates[0] == pytest.approx(0.55, abs=0.03)
    assert pick.rivals == (1, 2)


def test_variant_that_is_never_scored_is_left_out_until_a_resume():
    models = MODELS | {"misspelt": (1, CENT)}
    working = agent(models)
    batch = picking(models, parallel=4)
    started = drive(batch, lambda b, n: UNSCORED if model_of(b, n) == "misspelt" else working(b, n))
    assert runs(batch, started)["misspelt"] == WARM_UP_TASKS
    assert (choice(batch), batch.cursor.pick.unscored, status(batch).exit_code) == ("fair", (3,), 1)
    batch = resumed(batch)
    drive(batch, working)
    assert (choice(batch), status(batch).exit_code) == ("misspelt", 0)


def failed_call(**bill):
    model = ModelBill(provider="p", model="broken", **bill)
    return replace(WRONG, models=(model,))


def model_error(error, **bill):
    return failed_call(calls=1, failed=1, error=error, last_error=error, **bill)


MISSPELT = "if broken is misspelt, run only the right value on the pick's tasks"
BROKEN = {
    "not found": (model_error("404 model_not_found"), "404 model_not_found", MISSPELT),
    "no price": (failed_call(refused=1, refusal="no price. Add one"), "(no price);", MISSPELT),
    "down": (model_error("503"), "the model error 503", "to continue, run"),
    "key": (model_error("401", blocker="key"), "rejected the key", "export a valid key"),
    "declines": (billed(replace(WRONG, exit_code=75)), "exit code 75", "to continue, run"),
}
"""How every attempt of a variant ends, and the cause and the advice that the user gets."""


@pytest.mark.parametrize("working_tasks", [0, 4])
@pytest.mark.parametrize("fault", BROKEN)
def test_broken_variant_is_named_and_leaves_the_pick_undecided_until_a_repair(fault, working_tasks):
    exited, cause, advice = BROKEN[fault]
    models = MODELS | {"broken": (1, CENT)}
    working = agent(models)

    def exit_of(batch, index):
        is_broken = model_of(batch, index) == "broken" and place_of(batch, index) >= working_tasks
        return exited if is_broken else working(batch, index)

    batch = picking(models, judge="check")
    drive(batch, exit_of)
    check_consistent(batch)
    ended, summary = status(batch), pick_summary(status(batch), report(batch))
    assert ended.exit_code != 0
    assert not summary.is_decided
    hint = ending_hint(ended)
    assert hint.startswith(f"model=broken has {ended.batch.scores.unscored.count} unscored run")
    assert (cause in hint, advice in hint, "did not succeed" in hint) == (True, True, False)
    assert hint.endswith("run `maxwell resume b`")
    assert not any("maxwell resume" in statement for statement in summary.statements)

    scored = {index for index, row in rows(batch).items() if row.score != "unscored"}
    batch = resumed(batch)
    assert scored.isdisjoint(drive(batch, working))
    assert (choice(batch), status(batch).exit_code) == ("broken", 0)
    assert report(batch).variants[3].cost_microusd == CENT
    assert batch.cursor.pick.is_decided


def test_variant_without_grades_is_no_success():
    batch = picking(["a", "b"], 20, "best", judge="check")
    drive(batch, lambda b, n: judged(True, 1.0 if model_of(b, n) == "a" else None))
    assert (batch.cursor.pick.unscored, status(batch).exit_code) == ((1,), 1)


@pytest.mark.parametrize("grade", [None, "(.*)"])
@pytest.mark.parametrize("repeat", [None, 2])
def test_variant_gains_nothing_by_leaving_its_failures_unscored(grade, repeat):
    def exit_of(batch, index):
        is_evasive = model_of(batch, index) == "evasive"
        is_solved = Random(index).random() < (0.5 if is_evasive else 0.8)
        if is_evasive and not is_solved:
            return judged(False, code=75)
        return judged(is_solved, grade and float(is_solved))

    batch = picking(["evasive", "honest"], goal="best", repeat=repeat, judge="check", grade=grade)
    drive(batch, exit_of)
    assert (choice(batch), status(batch).exit_code) == ("honest", 1)
    check_consistent(batch)
    unscored = status(batch).batch.score_counts["unscored"]
    statements = " ".join(pick_summary(status(batch), report(batch)).statements)
    assert f"the pick counts {unscored} unscored runs as unsolved" in statements
    batch = resumed(batch)
    drive(batch, lambda *_: judged(True, grade and 1.0))
    assert choice(batch) == "evasive"


DECLINED = replace(WRONG, exit_code=75)


def figures(batch):
    check_consistent(batch)
    variant = report(batch).variants[0]
    return variant.mean, variant.cost_microusd


@pytest.mark.parametrize("seed", range(5))
def test_variant_gains_nothing_by_declining_its_wrong_answers(seed):
    def exit_of(batch, index):
        is_honest = model_of(batch, index) == "honest"
        if rng.random() < (0.8 if is_honest else 0.5):
            return billed(SOLVED)
        return billed(WRONG if is_honest else DECLINED)

    rng = Random(seed)
    batch = picking(["honest", "decliner"], 100, "best", judge="check")
    drive(batch, exit_of)
    assert choice(batch) == "honest"


def test_paid_exit_with_75_is_the_try_whose_score_and_cost_count():
    batch = picking("ab", 12, judge="check")
    drive(batch, in_turn(billed(DECLINED, 5 * CENT), billed(SOLVED)))
    assert figures(batch) == (0, 5 * CENT)
    assert (choice(batch), batch.cursor.pick.is_decided) == ("b", True)
    builder = ComparisonBuilder(status(batch))
    for index, row in rows(batch).items():
        builder.add(
            Task(index=index, name="", values={"model": model_of(batch, index)}, result=row)
        )
    _, declining = builder.comparison().groups
    assert (declining.runs, declining.solved, declining.with_extra_tries.solved) == (12, 0, 12)


def test_variant_is_no_cheaper_for_leaving_its_dear_runs_unscored():
    def exit_of(batch, index):
        return billed(DECLINED, 5 * CENT) if place_of(batch, index) % 2 else billed(SOLVED)

    batch = picking("ab", 12, judge="check")
    drive(batch, exit_of)
    assert figures(batch) == (0.5, 3 * CENT)


@pytest.mark.parametrize(
    "interrupted",
    [
        DECLINED,
        billed(DECLINED, 5 * CENT, last_error=YIELDED_ERROR),
        billed(WRONG, 5 * CENT, last_error=YIELDED_ERROR),
        billed(DECLINED, 5 * CENT, truncated=1),
        billed(OUT_OF_MEMORY, 5 * CENT),
    ],
    ids=["unpaid", "yielded with 75", "yielded", "cut by a shared limit", "out of memory"],
)
def test_repeat_counts_if_the_variant_has_had_no_chance(interrupted):
    batch = picking("ab", 12, judge="check")
    drive(batch, in_turn(interrupted, billed(SOLVED)))
    assert figures(batch) == (1, CENT)


@pytest.mark.parametrize("resumes", [1, 2])
@pytest.mark.parametrize(("declined", "expected"), [(0, (1, CENT)), (1, (0, 5 * CENT))])
def test_resume_gives_an_unscored_run_one_new_try(resumes, declined, expected):
    exits = [billed(DECLINED, 5 * CENT)] * (3 * resumes + declined)
    exit_of = in_turn(*exits, billed(SOLVED))
    batch = picking("ab", 12, judge="check")
    drive(batch, exit_of)
    for _ in range(resumes):
        batch = resumed(batch)
        drive(batch, exit_of)
    assert figures(batch) == expected


def test_repair_counts_although_the_batch_was_stopped_before_its_repeats():
    exit_of = in_turn(*[billed(DECLINED)] * 3)
    batch = picking("ab", 12, judge="check")
    drive(batch, exit_of, ends_max=10)
    batch.pause("owner")
    drive(batch, exit_of)
    batch = resumed(batch)
    drive(batch, lambda *_: billed(SOLVED))
    assert figures(batch) == (1, CENT)


@pytest.mark.parametrize("declined", [1, 3])
def test_retry_does_not_change_which_try_counts(declined):
    exit_of = in_turn(*[billed(DECLINED, 5 * CENT)] * declined, billed(WRONG), billed(SOLVED))
    batch = picking("ab", 12, judge="check")
    drive(batch, exit_of)
    batch = resumed(batch)
    drive(batch, exit_of)
    before = figures(batch)
    batch = retried(batch)
    drive(batch, exit_of)
    assert figures(batch) == before


def test_pick_follows_the_charges_that_replace_a_reported_cost():
    batch = picking("ab", 12)
    batch.cursor.has_charges = True
    for index in rows(batch):
        cost = 3 * CENT if model_of(batch, index) == "a" else 2 * CENT
        batch.results.charged[index] = {"p": CallUsage(calls=1, cost_microusd=cost)}
    drive(batch, in_turn(billed(SOLVED)))
    check_consistent(batch)
    assert choice(batch) == "b"


def test_killed_runs_do_not_count_against_their_variants():
    batch = picking(["fair", "dear"], goal="best", parallel=64)
    drive(batch, lambda *_: SOLVED, ends_max=60)
    assert batch.cursor.active
    batch.cursor.cancel(Cancellation("killed", "killed", "kill_requested"))
    drive(batch, lambda *_: KILLED)
    assert [(one.mean, one.errors) for one in report(batch).variants] == [(1, 0), (1, 0)]


def test_nothing_is_picked_if_nothing_is_scored():
    batch = picking(MODELS)
    assert len(drive(batch, lambda *_: UNSCORED)) == 3 * WARM_UP_TASKS
    assert (batch.cursor.pick.choice, status(batch).exit_code) == (None, 1)
    assert "saved" not in " ".join(pick_summary(status(batch), report(batch)).statements)


def test_repetitions_of_a_task_run_together_and_count_as_one():
    batch = picking(["fair", "weak", "fair"], repeat=2, parallel=5)
    counts = runs(batch, drive(batch, agent(MODELS)))
    assert counts == {"fair": 4 * WARM_UP_TASKS, "weak": 2 * WARM_UP_TASKS}
    assert [(one.tasks, one.cost_microusd) for one in report(batch).variants] == [
        (WARM_UP_TASKS, 2 * CENT),
        (WARM_UP_TASKS, CENT),
    ]


def test_closed_rival_can_reopen():
    def reopens(seed):
        batch, closed = picking("abcd", 60, "best"), set()
        drive(batch, lambda _, n: coin(seed, n), ends_max=4 * WARM_UP_TASKS)
        while batch.has_work:
            closed |= {0, 1, 2, 3} - {batch.cursor.pick.choice, *batch.cursor.pick.rivals}
            (index,) = drive(batch, lambda _, n: coin(seed, n), ends_max=1)
            if (index - 1) % 4 in closed:
                return True
        return False

    def coin(seed, index):
        return Random(f"{seed} {index}").choice((SOLVED, WRONG))

    assert any(map(reopens, range(10)))


def test_pilot_bounds_every_variant_and_a_resume_goes_on():
    batch = picking(MODELS, goal="best", pilot=20)
    assert runs(batch, drive(batch, agent(MODELS))) == {"weak": 12, "fair": 20, "dear": 20}
    assert (status(batch).batch.skipped, status(batch).batch.omitted) == (8, 3 * 180)
    batch = resumed(batch)
    assert runs(batch, drive(batch, agent(MODELS))) == {"fair": 180, "dear": 180}


def test_total_stops_the_pick_without_skipping_anything():
    batch = picking(MODELS, goal="best", total=500 * CENT, parallel=64)
    drive(batch, agent(MODELS))
    assert 480 * CENT <= spent(batch).spent_microusd <= 500 * CENT
    assert (status(batch).cause, status(batch).batch.skipped) == ("spend_max", 0)
    assert batch.cursor.pick.rivals


def test_cheap_variants_do_not_vouch_for_the_cost_of_another():
    batch = picking(["weak", "dear"], total=300 * CENT, parallel=64)
    while cheap := [index for index in start_all(batch) if model_of(batch, index) == "weak"]:
        for index in cheap:
            batch.end_attempt(index, billed(SOLVED))
    assert len(batch.cursor.active) <= 3


def test_ended_pick_has_work_only_with_other_settings():
    batch = picking(MODELS)
    first = drive(batch, agent(MODELS))
    assert not planned(batch, "resume").has_work
    assert not planned(batch, "resume", pick="cheapest").has_work
    assert planned(batch, "resume", pick_margin=80).has_work
    batch = resumed(batch, pick_margin=80)
    second = drive(batch, agent(MODELS))
    assert choice(batch) == "weak"
    batch = resumed(batch, pick="none")
    assert sorted(first + second + drive(batch, agent(MODELS))) == list(range(1, 601))
    assert (status(batch).batch.pick, status(batch).batch.skipped) == (None, 0)


def test_spent_total_refuses_only_a_pick_that_needs_more_runs():
    batch = picking(MODELS, total=100_000 * CENT)
    drive(batch, agent(MODELS))
    batch.cursor.total_spent_microusd = 100_000 * CENT
    wider = planned(batch, "resume", pick_margin=100)
    assert (wider.has_work, wider.shortfall()) == (True, None)
    assert "--total-spend-max" in planned(batch, "resume", pick="best").shortfall()


def test_retry_runs_no_skipped_row_and_keeps_the_first_scores():
    batch = picking(MODELS)
    drive(batch, agent(MODELS))
    before = report(batch)
    failed = {index for index, row in rows(batch).items() if row.outcome == "failed"}
    batch = retried(batch)
    assert set(drive(batch, lambda *_: SOLVED)) == failed
    assert report(batch) == before


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_retry_of_a_chosen_row_runs_only_that(is_interrupted):
    batch = picking(MODELS)
    if is_interrupted:
        drive(batch, agent(MODELS), ends_max=20)
        batch.pause("owner")
    drive(batch, agent(MODELS))
    last = batch.cursor.index_at(598)
    batch = retried(batch, chosen=frozenset({last}))
    assert drive(batch, agent(MODELS)) == [last]
    assert batch.cursor.pick.has_ended != is_interrupted
    check_consistent(batch)


def test_added_tasks_go_to_the_open_rivals():
    batch = picking(MODELS, 20, "best")
    drive(batch, agent(MODELS))
    batch.template = replace(batch.template, config=replace(batch.config, count=3 * 30))
    batch = resumed(batch, adds_rows=True)
    assert runs(batch, drive(batch, agent(MODELS))) == {"fair": 10, "dear": 10}


def test_new_judge_comes_first_and_can_reopen_a_variant():
    batch = picking(["a", "b", "c"], 30, "best", judge="check", parallel=4)
    first = drive(batch, lambda b, n: judged(model_of(b, n) == "a"))
    assert (choice(batch), len(first)) == ("a", 3 * WARM_UP_TASKS)
    batch = resumed(batch, has_new_judge=True)
    second = drive(batch, lambda b, n: judged(model_of(b, n) != "a" or not place_of(b, n)))
    assert sorted(second[: len(first)]) == sorted(first)
    assert runs(batch, second[len(first) :]) == {"b": 18, "c": 18}


@pytest.mark.parametrize("scale", [1e-6, 1, 1e6])
@pytest.mark.parametrize(("margin", "expected"), [(1, "dear"), (8, "fair")])
def test_grades_are_compared_with_a_margin_in_their_unit(scale, margin, expected):
    def exit_of(batch, index):
        model = model_of(batch, index)
        grade = {"weak": 20, "fair": 86, "dear": 90}[model] + index % 5
        return billed(judged(True, grade * scale), MODELS[model][1])

    batch = picking(MODELS, 500, margin=margin * scale, judge="check", grade="(.*)")
    drive(batch, exit_of)
    assert (choice(batch), batch.cursor.pick.is_decided) == (expected, True)
    check_consistent(batch)


@pytest.mark.parametrize("grades", [(0,), (5e-324, 0), (1.7e308, -1.7e308), (None, -3, 2)], ids=str)
def test_any_grades_lead_to_a_choice(grades):
    batch = picking(["a", "b"], 20, "best", judge="check", grade="(.*)")
    drive(batch, lambda _, index: judged(False, grades[index // 3 % len(grades)]))
    assert batch.cursor.pick.choice is not None
    check_consistent(batch)


def test_corrected_result_of_a_lost_node_counts():
    batch = picking(MODELS)
    (index,) = start_all(batch)
    count_exit(batch, index, LOST, ["b"], "job")
    assert batch.cursor.pick.choice is None
    correct(batch, index, SOLVED)
    assert batch.cursor.pick.choice == 0


def test_batch_that_has_lost_its_results_repeats_nothing():
    batch = picking(MODELS)
    drive(batch, agent(MODELS), ends_max=40)
    batch.results.results.clear()
    batch.results.is_recorded = lambda: False
    batch = restarted(batch)
    assert drive(batch, agent(MODELS)) == []
    assert status(batch).outcome == "lost"


def test_work_for_an_attempt_does_not_grow_with_the_list(monkeypatch):
    calls = Counter()
    for owner, name in ((pick_queue, "assess"), (pick_queue.PickQueue, "_first_untaken")):
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, f=function: calls.update([f]) or f(*a))

    def work(tasks):
        calls.clear()
        batch = picking(MODELS, tasks)
        drive(batch, agent(MODELS), ends_max=50)
        for _ in range(100):
            batch.advance(0)
            assert batch.has_next
        return sorted(calls.values())

    assessments, lookups = work(100)
    assert assessments <= 51
    assert work(10_000) == [assessments, lookups]


@pytest.mark.parametrize("seed", range(12))
def test_faults_repeat_no_verdict_and_the_table_can_be_completed(seed):
    rng = Random(seed)
    models = {f"m{n}": (rng.random(), rng.randint(1, 9) * CENT) for n in range(rng.randint(2, 4))}
    batch = picking(
        models,
        rng.choice((5, 20, 40)),
        rng.choice(("best", "cheapest")),
        repeat=rng.choice((None, None, 2)),
        pilot=rng.choice((None, None, 14)),
        parallel=rng.choice((1, 4, 1_024)),
        judge="check",
    )
    verdicts = Counter()

    def is_solved(index):
        return Random(f"{seed} {index}").random() < models[model_of(batch, index)][0]

    def exit_of(batch, index):
        if rng.random() < 0.15 or (index == 1 and batch.result(1).memory_kills < 2):
            return OUT_OF_MEMORY if index == 1 else rng.choice((UNSCORED, judged(False, code=75)))
        verdicts[index] += 1
        return billed(judged(is_solved(index)), models[model_of(batch, index)][1])

    while batch.has_work or planned(batch, "resume").has_work:
        if not batch.has_work:
            batch = resumed(batch)
        drive(batch, exit_of, ends_max=rng.randint(1, 60), seed=seed)
        check_consistent(batch)
        fault = rng.choice(("restart", "pause", "kill")) if batch.has_work else None
        if fault == "restart":
            batch = restarted(batch)
        elif fault == "pause":
            batch.pause("owner")
            drive(batch, exit_of)
        elif fault == "kill":
            batch.cursor.cancel(Cancellation("killed", "killed", "kill_requested"))
            drive(batch, lambda *_: KILLED)
    tasks = batch.cursor.shuffle.tasks
    assert not status(batch).batch.has_unfinished
    assert all(report(batch).variants[n].tasks == tasks for n in batch.cursor.pick.rivals)
    while planned(batch, "resume", pick="none").has_work:
        batch = resumed(batch, pick="none")
        drive(batch, exit_of)
    assert verdicts == dict.fromkeys(rows(batch), 1)
    assert all((row.score == "solved") == is_solved(n) for n, row in rows(batch).items())


def test_resume_gives_no_new_tries_to_a_variant_that_declines_only_some_answers():
    def exit_of(batch, index):
        is_flaky = model_of(batch, index) == "a" and place_of(batch, index) % 4
        return billed(DECLINED if is_flaky else SOLVED)

    batch = picking("ab", 12, judge="check")
    drive(batch, exit_of)
    batch = resumed(batch)
    drive(batch, lambda *_: billed(SOLVED))
    assert (figures(batch), choice(batch)) == ((0.25, CENT), "b")
