"""A batch that solves nothing repeats the warning about a placeholder without a value."""

import pytest

from maxwell.api.models import BatchProgress, Process
from maxwell.observe.batch_advice import ending_hint
from maxwell.observe.pick_summary import pick_summary
from maxwell.records.pick import Pick, PickReport
from maxwell.records.task_results import Scores, TaskGroup
from observe.compared_batch import record

COMMAND = "python agent.py '{model}' '{prompt}'"
CAUSE = (
    "no task is solved, probably because {prompt} is not a column of the tasks, and stays as it "
    "is; expected one of: question"
)


def ended(quoted, **fields):
    progress = record(
        BatchProgress,
        count=4,
        failed=3,
        columns=("question", "model", "repetition"),
        vary={"model": ["a", "b"]},
        scores=Scores(unsolved=TaskGroup(3, causes={"wrong_answer": 3})),
        **fields,
    )
    return record(Process, name="b", what="", quoted=quoted, batch=progress, outcome="finished")


def test_cause_precedes_the_advice():
    assert CAUSE in ending_hint(ended(COMMAND)).partition("to continue")[0]


def test_misspelt_column_inside_an_argument_is_blamed():
    assert "because {qestion} is not" in ending_hint(ended("python agent.py 'Solve {qestion}'"))


@pytest.mark.parametrize(
    "quoted", ["awk '{print}' notes", "python -c 'print(f\"{total}\")'", "grep 'a{2}' notes"]
)
def test_braces_of_a_command_that_may_get_its_values_from_env_are_not_blamed(quoted):
    assert "probably" not in ending_hint(ended(quoted))


def test_pick_states_the_cause_once():
    batch = ended(COMMAND, pick=Pick(goal="best", has_ended=True))
    report = record(PickReport, variants=())
    assert CAUSE in pick_summary(batch, report).statements
    assert CAUSE not in ending_hint(batch)


@pytest.mark.parametrize(
    ("quoted", "fields"),
    [
        (COMMAND, {"succeeded": 1}),
        (COMMAND, {"escalate": "prompt"}),
        ("python agent.py '{model}' '{question}' '{attempt}'", {}),
        ("awk '{print}' '{question}'", {}),
        ("python agent.py 'a command that was cut…", {}),
    ],
)
def test_other_batches_get_no_such_cause(quoted, fields):
    assert "probably" not in ending_hint(ended(quoted, **fields))
