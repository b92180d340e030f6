"""Real nodes judge a carried attempt again without its command."""

import pytest

from support.cluster.commands import run
from support.cluster.nodes import cluster, placing_on, set_draining
from support.program import await_true

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
AGENT = 'seq 5000; echo "$MAXWELL_TASK_ID" | tee answer'
"""Its output is too long to be part of a result's record."""
CHECK = 'test "$(tail -n 1)" = "$MAXWELL_TASK_ID" && grep -qx "$MAXWELL_TASK_ID" answer'


@pytest.fixture
def project(tmp_path):
    (path := tmp_path / "project").mkdir()
    (path / "tasks.csv").write_text("id\nx\ny\n")
    (path / "check.sh").write_text(CHECK)
    (path / "large").write_bytes(bytes(4 << 20))  # The nodes then reuse their copies.
    return path


def submit(node, project, *options, agent=AGENT):
    terms = ("--name", "eval", "--carry", "--tasks", "tasks.csv", "--workdir", "runs/{id}")
    judge = ("--judge", f"sh {project}/check.sh")
    run(node, project, "submit", *terms, *judge, *options, "--", "sh", "-c", agent)
    return node.client.process("eval")


def assert_solved_once(node, count=2):
    batch = node.client.process("eval")
    batch.wait()
    results = [task.result for task in batch.tasks()][:count]
    assert [(one.score, one.attempts) for one in results] == [("solved", 1)] * count, results


@pytest.mark.parametrize("options", [(), ("--confine",)], ids=["plain", "confined"])
def test_repaired_judge_runs_on_another_node(tmp_path, project, options):
    (project / "check.sh").write_text("misspelt")
    with cluster(tmp_path, "a", "b") as (a, b):
        with placing_on(a, [a, b]):
            assert submit(a, project, *options).wait().batch.scores.unscored.count == 2
        (project / "check.sh").write_text(CHECK)
        (project / "runs/x/answer").write_text("edited")
        with placing_on(b, [a, b]):
            run(a, project, "resume", "eval")
            assert_solved_once(a)
        assert "5000\nx\n" in run(a, project, "logs", "eval-1")
        assert [path.read_text() for path in project.glob("runs/x/answer*")] == ["edited"]
        for name in ("eval", "eval-1"):
            run(b, project, "wait", name, "--download", str(tmp_path / name))
            assert (tmp_path / name / "runs/x/answer").read_text() == "x\n"


@pytest.mark.usefixtures("vm_environment")
def test_drain_repeats_only_the_judge_of_a_vm(tmp_path, project):
    (project / "check.sh").write_text("echo waiting; sleep 600")
    with cluster(tmp_path, "a", "b") as (a, b):
        with placing_on(a, [a, b]):
            batch = submit(a, project, "--vm", "--tasks-max", "1")
            await_true("its judge runs", lambda: any(one.judging for one in a.client.processes()))
        batch.pause()
        set_draining([a, b], "a", on=True)
        batch.wait()
        (project / "check.sh").write_text(CHECK)
        run(a, project, "resume", "eval", "--tasks-max", "1")
        assert_solved_once(a, 1)
