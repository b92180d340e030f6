"""A batch whose run directory is deleted stops, keeps its verdicts and its bill, and fails."""

import pytest

from maxwell.batch.runs.saved_run import SavedRun
from support.program import maxwell

pytestmark = pytest.mark.slow

COUNT = 12
AGENT = """
echo $1 >> ran
echo answer $1
if test $1 = 4 -a ! -e deleted; then
    touch deleted
    {deletion}
    sleep 600
fi
"""
DELETIONS = [
    "mv run gone; rm -rf gone",
    "mkdir gone; mv run/* gone; rm -rf gone",
    "mv run/node gone; rm -rf gone",
    "mv run moved",
]
"""Each removes the database and the logs in one step, because the job is killed at once."""
MOVE = 'until grep -qs "answer 4" run/node/logs/*.log; do sleep 0.1; done; mv run moved'


@pytest.mark.parametrize("deletion", DELETIONS)
def test_batch_stops_and_can_continue_without_paying_twice(tmp_path, deletion):
    (tmp_path / "agent.sh").write_text(AGENT.format(deletion=deletion))
    (tmp_path / "tasks.txt").write_text("".join(f"{n}\n" for n in range(1, COUNT + 1)))
    options = ("--name=eval", "--out=run", "--tasks=tasks.txt", "--parallel=1")
    judge = "--judge=expr {task} % 3"
    done = maxwell("run", *options, judge, "--", "sh", "agent.sh", "{task}", cwd=tmp_path)
    assert done.code == 2
    assert "was deleted or moved while the run was active" in done.err
    assert (tmp_path / "ran").read_text().split() == ["1", "2", "3", "4"]
    assert (tmp_path / "run/.gitignore").exists()
    assert (tmp_path / "run/node/private.json").exists()
    with SavedRun(tmp_path / "run") as run:
        scores = [task.result.score for task in run.tasks()]
    assert scores == ["solved", "solved", "unsolved", *["unscored"] * (COUNT - 3)]

    done = maxwell("resume", "--run=run", cwd=tmp_path)
    assert done.code == 2
    assert "the output of 3 of its tasks" in done.err
    assert (tmp_path / "ran").read_text().split()[4:] == [str(n) for n in range(4, COUNT + 1)]
    with SavedRun(tmp_path / "run") as run:
        assert run.status.process.batch.score_counts["solved"] == 8


def test_moved_directory_is_a_whole_run(tmp_path):
    (tmp_path / "agent.sh").write_text(AGENT.format(deletion=MOVE))
    (tmp_path / "tasks.txt").write_text("1\n2\n3\n4\n5\n")
    options = ("--out=run", "--tasks=tasks.txt", "--parallel=1", "--judge=true")
    done = maxwell("run", *options, "--", "sh", "agent.sh", "{task}", cwd=tmp_path)
    assert done.code == 2
    for command in ("audit moved", "resume --run=moved", "audit moved"):
        done = maxwell(*command.split(), cwd=tmp_path)
        assert done.code == 0, done.err
    assert (tmp_path / "ran").read_text().split() == ["1", "2", "3", "4", "4", "5"]
