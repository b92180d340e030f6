"""Drives a batch that picks one of several models."""

from heapq import heappop, heappush
from random import Random

from msgspec.structs import replace

from maxwell.batch.core.batch import Batch
from maxwell.batch.core.pick_report import pick_report
from maxwell.batch.status import batch_status
from maxwell.config.tasks import TaskTemplate
from maxwell.config.variants import combinations, pilot_rows, rows_per_task, with_repeat
from maxwell.records.pick import Pick
from maxwell.records.run_order import Shuffle
from support.batch.driver import CENT, SOLVED, WRONG, billed, new_batch
from support.batch.driver import spending as spent

MODELS = {"weak": (0.2, CENT), "fair": (0.9, 2 * CENT), "dear": (0.9, 20 * CENT)}
"""The share that each solves, and its cost."""


def picking(models, tasks=200, goal="cheapest", *, margin=None, repeat=None, pilot=None, **options):
    vary = with_repeat({"model": list(models)}, repeat)
    size = rows_per_task(vary)
    plain = new_batch(tasks * size, **options)
    cursor = plain.cursor
    cursor.pick, cursor.shuffle = Pick(goal=goal, margin=margin), Shuffle(1, tasks, size)
    cursor.limit_to_pilot(pilot_rows(vary, pilot), tasks * size)
    template = replace(plain.template, tasks=TaskTemplate(["id", *vary], vary=vary))
    return Batch(template, cursor, plain.results)


def model_of(batch, index):
    rows = combinations(batch.template.tasks.vary)
    return rows[(index - 1) % len(rows)]["model"]


def place_of(batch, index):
    """Returns the position of a row's task in the batch's order, from 0."""
    return (batch.cursor.turn_of(index) - 1) // batch.cursor.shuffle.rows_per_task


def agent(models):
    """Returns a function from a row to its exit. A task is equally hard for every model."""

    def exit_of(batch, index):
        share, cost = models[model_of(batch, index)]
        is_solved = place_of(batch, index) * 7 % 20 < 20 * share
        return billed(SOLVED if is_solved else WRONG, cost)

    return exit_of


def start_all(batch):
    started = []
    while batch.has_next and batch.total_has_room(spent(batch)):
        started.append(batch.start_attempt(spent(batch)))
    return started


def drive(batch, exit_of, *, ends_max=None, seed=0):
    """Ends jobs after random times, as a node would. Returns the rows that it has started."""
    rng, now_s, started = Random(seed), 0, []
    running = [(rng.random(), index) for index in sorted(batch.cursor.active)]
    running.sort()
    while batch.has_work and ends_max != 0:
        batch.advance(now_s)
        for index in start_all(batch):
            started.append(index)
            heappush(running, (now_s + rng.expovariate(1), index))
        if running:
            now_s, index = heappop(running)
            batch.end_attempt(index, exit_of(batch, index))
            ends_max = ends_max and ends_max - 1
        elif batch.has_delayed:
            now_s += 1
        elif batch.has_work:
            batch.stop_at_total(spent(batch))
    if not batch.has_work:
        batch.close()
    return started


def status(batch):
    return batch_status(1, batch.template, batch.cursor, 0)


def rows(batch):
    indexes = range(1, batch.config.count + 1)
    return {index: batch.cursor.current(index, batch.result(index)) for index in indexes}


def report(batch):
    return pick_report(status(batch).batch, rows(batch).items())


def in_turn(*exits):
    """Ends the attempts of each row of variant `a` like this. Other variants solve their tasks."""

    def exit_of(batch, index):
        if model_of(batch, index) != "a":
            return billed(SOLVED, 2 * CENT)
        return exits[len(batch.result(index).history)]

    return exit_of
