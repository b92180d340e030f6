"""The line of an error goes into summaries and `results.csv`, and decides about a crash."""

import sys

import pytest

import maxwell
from support.conformance.deployment import deploy

SECRET = "abcd1234efgh5678"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with (
        deploy("node", tmp_path_factory.mktemp("node")) as deployment,
        maxwell.connect_sync(deployment.home.state) as node,
    ):
        yield node


def results(batch):
    batch.wait()
    return [task.result for task in batch.tasks()]


def test_error_omits_the_value_of_a_secret_variable(node, tmp_path):
    command = ["sh", "-c", 'echo "rejected: $SEARCH_TOKEN" >&2; exit 1']
    batch = node.submit(command, tasks=["a"], env={"SEARCH_TOKEN": SECRET}, cwd=tmp_path)
    assert [result.history[-1].error for result in results(batch)] == ["rejected: ***"]


def test_answers_that_are_all_invalid_code_are_unsolved(node, tmp_path):
    judge = f'{sys.executable} -IS -c "$(cat)"'
    batch = node.submit(["echo", "I cannot help"], tasks=list("abcd"), judge=judge, cwd=tmp_path)
    assert [result.score for result in results(batch)] == ["unsolved"] * 4
