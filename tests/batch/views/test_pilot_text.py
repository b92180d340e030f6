"""A pilot reports its own score, the cost of the rest, and repairs that stay within it."""

import pytest
from msgspec.structs import replace

from maxwell.batch.comparison.counts import Counts, Rows, kept_row
from maxwell.batch.runs.work import describe_idle
from maxwell.batch.views.advice import ending_hint, next_step
from maxwell.batch.views.pick_summary import pick_summary
from maxwell.batch.views.summary import batch_summary, estimate_text
from maxwell.views.pilot_limit import lifted_limit_notice
from support.batch.driver import CENT, LOST, billed, new_batch, resumed, run
from support.batch.judged_attempts import ACCEPTED, REJECTED
from support.batch.picks import MODELS, agent, drive, picking, report
from support.batch.scored_status import advised, status


def pilot(*exits):
    batch = new_batch(1_000, judge="check")
    batch.cursor.limit_to_pilot(len(exits), 1_000)
    run(batch, *exits)
    return batch


def test_score_and_estimate_cover_the_pilot():
    ended = status(pilot(billed(ACCEPTED, CENT), billed(REJECTED, 3 * CENT)))
    assert batch_summary(ended).endswith("1 solved, 1 unsolved, 0 unscored")
    assert estimate_text(ended).startswith(
        "the whole list of 1,000 tasks would cost about 20.00 USD"
    )
    assert ending_hint(ended) == "the pilot left out 998 tasks; to continue, run `maxwell resume b`"
    assert ended.batch.score_counts["unscored"] == 998  # Programs rely on this field.


def test_pilot_without_a_result_estimates_nothing():
    ended = status(pilot(LOST))
    assert estimate_text(ended) == ""


def test_repairs_keep_the_pilot():
    batch = pilot(REJECTED, REJECTED)
    assert advised(batch) == ["resume b --judge COMMAND", "resume b"]
    ended = status(batch)
    suspect = replace(ended, batch=replace(ended.batch, is_judge_suspect=True))
    assert "`maxwell resume b --tasks-max 2 --judge COMMAND`" in ending_hint(suspect)
    assert "`maxwell resume b`" not in ending_hint(suspect)


def test_estimate_counts_only_the_latest_judging():
    first = billed(ACCEPTED, 5 * CENT)
    command_models = billed(ACCEPTED, CENT).models
    batch = pilot(replace(first, judging=replace(first.judging, command_models=command_models)))
    assert "about 50.00 USD" in estimate_text(status(batch))
    for cents in (3, 2):
        batch = resumed(batch, has_new_judge=True, tasks_max=1)
        run(batch, billed(ACCEPTED, cents * CENT))
        assert f"about {1 + cents}0.00 USD" in estimate_text(status(batch))
    assert batch.result(1).cost_microusd == status(batch).models[0].cost_microusd == 10 * CENT
    row = kept_row((), (), batch.result(1), steps=0)
    assert Counts(Rows([row]), 1, None).tallies[()].cost_microusd == 3 * CENT


def test_estimate_says_how_few_tasks_it_rests_on():
    ended = status(pilot(billed(ACCEPTED, CENT), billed(REJECTED, 3 * CENT), LOST))
    assert "; a rough estimate from 2 tasks, if they are typical" in estimate_text(ended)


def picked_pilot(goal="cheapest", tasks=40, models=MODELS, **options):
    batch = picking(models, goal=goal, pilot=tasks, **options)
    drive(batch, agent(models))
    return batch


def statements(batch):
    return pick_summary(status(batch), report(batch)).statements


def test_table_of_a_pilots_pick_is_completed_within_the_pilot():
    batch = picked_pilot(total=2_000 * CENT)
    *_, saving, completion = statements(batch)
    assert f"skipping {status(batch).batch.skipped} of the pilot's 120 runs saved" in saving
    assert completion == "to complete the table, run `maxwell resume b --pick none --tasks-max 40`"
    batch = resumed(batch, pick="none", tasks_max=40)
    drive(batch, agent(MODELS))
    assert status(batch).batch.succeeded + status(batch).batch.failed == 120


def test_completing_a_pilots_table_raises_a_total_that_is_too_low():
    assert "--tasks-max 40 --total-spend-max " in statements(picked_pilot(total=1_000 * CENT))[-1]


def test_pilot_whose_pick_skipped_nothing_has_a_whole_table():
    assert statements(picked_pilot(tasks=5))[-1] == "no run was skipped, so the pick saved nothing"


@pytest.mark.parametrize("goal", ["best", "cheapest"])
@pytest.mark.parametrize("tasks", [5, 12, 20, 40, 100])
@pytest.mark.parametrize("models", [MODELS, {"weak": (0.1, CENT), "good": (1, CENT)}])
def test_pilots_pick_advises_a_resume_only_if_it_would_start_runs(goal, tasks, models):
    batch = picked_pilot(goal, tasks, models)
    ended = status(batch)
    idle = describe_idle("resume", ended)
    advice = [ending_hint(ended), next_step(ended), idle]
    starts_runs = bool(drive(resumed(batch), agent(models)))
    assert ["`maxwell resume b`" in text for text in advice] == [starts_runs] * 3


def test_idle_pilot_completes_its_table_within_the_pilot():
    ended = status(picked_pilot(models={"weak": (0.1, CENT), "good": (1, CENT)}))
    idle = describe_idle("resume", ended)
    assert idle.endswith("`maxwell resume b --pick none --tasks-max 40` completes the table")


def test_lifted_limit_is_announced_only_for_an_unfinished_pilot():
    assert lifted_limit_notice(status(pilot(ACCEPTED, REJECTED))) == ""
    assert lifted_limit_notice(status(pilot(ACCEPTED, LOST))) == (
        "this lifts the pilot's limit of 2 tasks, so 999 tasks remain instead of 1; to finish only "
        "the pilot, pass --tasks-max 2"
    )
    picked = status(picked_pilot())
    assert lifted_limit_notice(picked) == ""
    assert "so 508 runs remain instead of 28;" in lifted_limit_notice(picked, ends_pick=True)
