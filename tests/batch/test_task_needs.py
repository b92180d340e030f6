"""The number of tasks that may want a core."""

from maxwell.batch.core.task_needs import TaskNeeds


def test_many_sleeping_tasks_let_more_wait_for_a_core_unless_they_are_timed():
    needs = TaskNeeds(0, 0.0)
    assert needs.busy_tasks_max(2, has_time_limit=False, asleep=160) == 13
    assert needs.busy_tasks_max(2, has_time_limit=True, asleep=160) == 2
