"""A directory that passes from job to job shows no trace of the earlier one."""

import os
import tarfile

import pytest

from cluster.test_job_directories import Job, sh
from maxwell.cluster.jobs import tree_pool
from maxwell.file_trees.archive.changes import deleted_paths

SETUP = "mkdir -p d/e; echo 1 > d/e/f; echo 2 > d.txt; ln -s d link; head -c 300000 /dev/zero > big"


def contents(root):
    return {
        path.relative_to(root): (path.lstat().st_mode, path.is_file() and path.read_bytes())
        for path in (root, *root.rglob("*"))
    }


def run(job, name, script, *, reuses=True):
    """Returns the directory that a job found, and the changes that were saved."""
    work = job.directories.unpack(job.sent, name, job.sent, reuses=reuses)
    found = contents(work)
    sh(work, script)
    saved = job.uploads.link_as(job.directories.save(name, job.sent).digest, "")
    job.directories.remove(name)
    with tarfile.open(saved) as archive:
        return found, archive.getnames(), deleted_paths(saved)


@pytest.fixture
def job(tmp_path):
    (job := Job(tmp_path)).start(SETUP)
    return job


@pytest.mark.parametrize(
    "script",
    [
        ":",
        "echo 3 >> d/e/f",
        "printf 9 1<> d/e/f",
        "chmod +x d.txt; chmod 500 d/e",
        "chmod 0 d",
        "chmod 755 .",
        "rm -r d link",
        "mv d other; ln -s other d",
        "mv d old; mkdir d; mv old/e d",
        "rm d.txt; mkdir -p d.txt/new d/e/new; touch d/e/new/file",
        "ln -f d.txt d/e/f; mkfifo pipe",
    ],
)
def test_reused_directory_behaves_like_a_fresh_one(job, script):
    expected = run(job, "fresh", script, reuses=False)
    assert [run(job, name, script) for name in "abc"] == [expected] * 3


def test_only_a_finished_jobs_files_are_reused_until_they_are_idle(job, monkeypatch):
    def unpack(name):
        big = job.directories.unpack(job.sent, name, job.sent, reuses=True) / "big"
        return big.stat().st_ino, big.stat().st_ctime_ns

    first = unpack("a")
    assert unpack("b") != first
    job.directories.save("a", job.sent)
    job.directories.remove("a")
    assert unpack("c") == first
    run(job, "d", ":")
    job.directories.trees.trim(is_disk_full=False)
    assert os.listdir(job.state / "jobs/spare")
    monkeypatch.setattr(tree_pool, "IDLE_S", 0)
    job.directories.trees.trim(is_disk_full=False)
    assert not os.listdir(job.state / "jobs/spare")
