"""Results reach the submitted directory. `tests/util/file_trees` checks every rule."""

import pytest

from support.conformance.marks import only
from support.conformance.shell_job import ShellJob


@pytest.mark.tier("ci")
@only("cluster")
def test_file_deleted_after_submission_is_a_conflict(mode):
    # The nodes share a machine, so the job itself can delete the submitter's files while it runs.
    script = f"echo job > changed.txt; cd {mode.root}; rm job*/changed.txt job*/unchanged.txt"
    files = {"script": script, "changed.txt": "old", "unchanged.txt": "old"}
    result = mode.run(ShellJob(files=files, services=()))
    assert result.record["exit_code"] == 0
    copy = f"changed.txt.{result.run.name}"
    found = {path.name: path.read_text() for path in result.run.directory.glob("*changed.txt*")}
    assert found == {copy: "job\n"}
    assert f"(deleted locally or by another job): '{copy}'" in result.done.err


@only("cluster")
def test_job_whose_results_are_incomplete_fails(mode):
    script = "echo $MAXWELL_FENCE > small; truncate -s 2G big"
    result = mode.run(ShellJob(files={"script": script}, services=()))
    assert (result.record["outcome"], result.record["cause"]) == ("lost", "results_missing")
    assert result.done.code == 125
    assert "results are kept" in result.done.err
    assert (result.run.directory / "small").read_text() == "1\n"
