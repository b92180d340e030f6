"""Pauses and waits for a core extend a task's time limit, and only idling counts without one."""

import pytest

from maxwell.engine.core.task_clock import IDLE_NS_MAX, Activity, TaskClock

EPOCH_NS = 100_000_000
LIMIT_NS = 20 * EPOCH_NS


def time_out(*, core_percent=None, calling_epochs=(), paused_epochs=()):
    """Returns the epoch in which a process times out, and its clock."""
    clock, epoch = TaskClock(LIMIT_NS, 0), 0
    while epoch * EPOCH_NS < LIMIT_NS + clock.extension_ns:
        epoch += 1
        activity = Activity(
            wants_core=core_percent is not None,
            is_calling=epoch in calling_epochs,
            is_paused=epoch in paused_epochs,
            cpu_ns={1: epoch * EPOCH_NS * (core_percent or 0) // 100},
        )
        clock.add(activity, epoch * EPOCH_NS)
    return epoch, clock


@pytest.mark.parametrize(
    ("core_percent", "last_epoch", "was_crowded"),
    [
        (None, 20, False),
        (100, 20, False),
        (400, 20, False),
        (25, 80, False),
        (5, 200, True),
        (0, 200, True),
    ],
)
def test_limit_counts_only_computing_and_sleeping(core_percent, last_epoch, was_crowded):
    epoch, clock = time_out(core_percent=core_percent)
    assert (epoch, clock.was_crowded, clock.was_paused) == (last_epoch, was_crowded, False)


@pytest.mark.parametrize(
    ("epochs", "is_explained"), [(range(1, 6), False), (range(1, 7), True), ([20], True)]
)
def test_long_or_unanswered_calls_explain_a_timeout(epochs, is_explained):
    epoch, clock = time_out(calling_epochs=epochs)
    assert (epoch, clock.was_kept_by_calls) == (20, is_explained)


@pytest.mark.parametrize(("epochs", "was_paused"), [(2, False), (10, True), (1_000, True)])
def test_pause_of_any_length_is_free(epochs, was_paused):
    epoch, clock = time_out(paused_epochs=range(5, 5 + epochs))
    assert (epoch, clock.was_crowded, clock.was_paused) == (20 + epochs, False, was_paused)


@pytest.mark.parametrize(
    ("changes", "core_permille", "is_idle"),
    [
        ({}, 0, True),
        ({}, 2, True),
        ({}, 20, False),
        ({"wants_core": True}, 0, False),
        ({"is_calling": True}, 0, False),
        ({"is_paused": True}, 0, False),
    ],
)
def test_only_sleeping_and_polling_are_idle(changes, core_permille, is_idle):
    clock, longest_ns = TaskClock(None, 0), 0
    asleep = Activity(wants_core=False, is_calling=False, is_paused=False, cpu_ns={})
    for now_ns in range(0, 3 * IDLE_NS_MAX, IDLE_NS_MAX // 100):
        clock.add(asleep._replace(cpu_ns={1: now_ns * core_permille // 1_000}, **changes), now_ns)
        longest_ns = max(longest_ns, clock.idle_ns)
    assert (longest_ns >= IDLE_NS_MAX) == is_idle
