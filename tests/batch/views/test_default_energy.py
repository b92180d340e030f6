"""Joules that rest on the default estimate, which ignores a model's size, rank nothing."""

import pytest
from msgspec.structs import replace

from maxwell.batch.comparison.csv_format import comparison_csv
from maxwell.batch.comparison.groups import ComparisonBuilder
from maxwell.batch.comparison.plot import comparison_svg
from maxwell.batch.comparison.text_format import comparison_lines
from maxwell.batch.core.batch import Batch
from maxwell.batch.views.shares import share_lines
from maxwell.records.task_results import Task
from support.batch.driver import SOLVED, billed, new_batch, run
from support.batch.picks import drive, model_of, picking, status

JOULE = 1_000_000
UNLISTED = "default_estimate"
LISTED = "published_estimate"


def calling(kind, joules, cost_microusd=0):
    exited = billed(SOLVED, cost_microusd, energy_kind=kind, energy_uj=joules * JOULE)
    return replace(exited, used_uj=(joules + 1) * JOULE)


def compared(exits, goal=None, *, is_old=False):
    batch = picking(exits, tasks=12, goal=goal)
    if goal is None:
        batch.cursor.pick = None
        batch = Batch(batch.template, batch.cursor, batch.results)
    drive(batch, lambda batch, index: exits[model_of(batch, index)])
    builder = ComparisonBuilder(status(batch))
    for index, result in batch.results.all().items():
        result = replace(result, has_default_energy=False) if is_old else result
        values = {"model": model_of(batch, index)}
        builder.add(Task(index=index, name="", values=values, result=result))
    return builder.comparison()


def energies(comparison):
    return [(*group.values, group.energy_per_solved_uj) for group in comparison.groups]


def test_an_unlisted_model_has_no_energy_per_solved_task_and_dollars_break_its_tie():
    comparison = compared({"huge": calling(UNLISTED, 9, 500), "tiny": calling(LISTED, 99, 5)})
    assert energies(comparison) == [("tiny", 100 * JOULE), ("huge", None)]
    assert any(note.startswith("not ranked by energy") for note in comparison.notes)
    assert b",500,,1," in comparison_csv(comparison)


def test_listed_models_are_ranked_by_energy():
    comparison = compared({"huge": calling(LISTED, 99), "tiny": calling(LISTED, 9)})
    assert energies(comparison) == [("tiny", 10 * JOULE), ("huge", 100 * JOULE)]
    assert b"energy per task" in comparison_svg(comparison)


def test_a_default_for_a_small_part_such_as_embeddings_keeps_the_ranking():
    listed, embeddings = calling(LISTED, 99), calling(UNLISTED, 1).models[0]
    batch = new_batch(1)
    run(batch, replace(listed, models=(*listed.models, replace(embeddings, model="embed"))))
    assert not batch.result(1).has_default_energy


@pytest.mark.parametrize("is_old", [False, True])
def test_free_unlisted_models_are_not_plotted_against_energy(is_old):
    exits = {"a": calling(UNLISTED, 99), "b": calling(UNLISTED, 9)}
    comparison = compared(exits, is_old=is_old)
    assert energies(comparison) == [("a", None), ("b", None)]
    assert b"energy per task" not in comparison_svg(comparison)


def test_an_unlisted_model_is_not_picked_as_the_cheapest_in_joules():
    comparison = compared({"huge": calling(UNLISTED, 9), "tiny": calling(LISTED, 99)}, "cheapest")
    assert (comparison.pick.values, comparison.pick.is_decided) == ({"model": "tiny"}, False)
    text = "\n".join(comparison_lines(comparison))
    assert "may be the cheapest, but not ranked by cost: model=huge" in text
    assert "10.0 J" not in text


def test_a_pick_among_unlisted_models_names_no_cheapest_unless_they_have_prices():
    free = compared({"a": calling(UNLISTED, 99), "b": calling(UNLISTED, 9)}, "cheapest").pick
    assert free.statements[0] == "pick so far: model=a, as the best by share solved"
    priced = compared({"a": calling(UNLISTED, 9, 50), "b": calling(UNLISTED, 99, 5)}, "cheapest")
    assert priced.pick.values == {"model": "b"}


@pytest.mark.parametrize(("kind", "lines"), [(LISTED, 1), (UNLISTED, 0)])
def test_a_batch_has_results_per_joule_only_with_an_estimate(kind, lines):
    batch = new_batch(1, judge="true")
    run(batch, calling(kind, 9))
    assert len(share_lines(replace(status(batch), results=1))) == lines
