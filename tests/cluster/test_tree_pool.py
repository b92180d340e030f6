"""An overlay, or a directory that passes from job to job, shows no trace of another job."""

import os
import tarfile
from concurrent.futures import ThreadPoolExecutor

import pytest

from maxwell.cluster.jobs import tree_pool
from maxwell.cluster.jobs.workdir_transfer import JobDirectories
from maxwell.node.storage.power_failures import PowerFailureDetector
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.file_trees.archive.changes import deleted_paths
from support.cluster.carried_job import Job, sh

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


def with_overlays(job, action):
    """Calls `action` as a newly started node would. The mounts end with the thread."""

    def boot():
        if not tree_pool.enable_overlays(job.state / "jobs", SYSTEM_CLOCK.boot_id()):
            pytest.skip("needs permission to mount")
        job.directories = JobDirectories(job.state / "jobs", job.uploads, may_mount=True)
        if not job.directories.unpack(job.sent, "probe", job.sent, reuses=True).is_mount():
            pytest.skip("the file system cannot hold an overlay")
        job.directories.remove("probe")
        return action()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(boot).result()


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
        "rm -r d; mkdir -p d/e",
        "mv d/e e; rmdir d; mv e d",
        "mv d other; ln -s other d",
        "mv d old; mkdir d; mv old/e d",
        "rm d.txt; mkdir -p d.txt/new d/e/new; touch d/e/new/file",
        "ln -f d.txt d/e/f; mkfifo pipe",
    ],
)
def test_reused_directory_behaves_like_a_fresh_one(job, script):
    expected = run(job, "fresh", script, reuses=False)
    assert [run(job, name, script) for name in "abc"] == [expected] * 3
    assert with_overlays(job, lambda: [run(job, name, script) for name in "de"]) == [expected] * 2


@pytest.mark.parametrize("may_mount", [True, False])
def test_changes_outlive_their_mount(job, monkeypatch, may_mount):
    def work():
        path = job.directories.unpack(job.sent, "j.1", job.sent, reuses=True)
        (path / "d").rename(path / "moved")
        (path / "new").touch()

    def finish():
        job.directories.trees.trim(is_disk_full=True)
        return job.finish()

    with_overlays(job, work)
    assert not os.listdir(job.work)
    if may_mount:
        with_overlays(job, finish)
        assert (job.home / "moved/e/f").read_text() == "1\n"
    else:
        assert "can no longer mount" in finish()
        assert [*job.state.glob("jobs/undelivered/*/j.1/new")]
    monkeypatch.setattr(tree_pool, "IDLE_S", 0)
    job.directories.trees.trim(is_disk_full=False)
    assert not [*job.state.glob("jobs/shared/*"), *job.state.glob("jobs/layers/*")]


@pytest.mark.parametrize("event", ["daemon crash", "reboot", "power failure", "marked earlier"])
def test_an_overlay_is_mounted_again_unless_it_may_be_damaged(job, event):
    boot_id = SYSTEM_CLOCK.boot_id()

    def work():
        detector = PowerFailureDetector(job.state, boot_id if event == "daemon crash" else "old")
        detector.begin()
        path = job.directories.unpack(job.sent, "j.1", job.sent, reuses=True)
        (path / "new").write_text("paid")
        detector.is_shutting_down = event == "reboot"
        detector.close()

    def recover():
        PowerFailureDetector(job.state, boot_id)
        is_intact = event in ("daemon crash", "reboot")
        assert job.directories.may_be_damaged("j.1") != is_intact
        assert job.work.is_mount() == is_intact
        if is_intact:
            job.finish()
            return job.home / "new"
        job.directories.set_aside("j.1")
        return next(job.state.glob("jobs/undelivered/*/j.1/new"))

    with_overlays(job, work)
    if event == "marked earlier":
        PowerFailureDetector(job.state, boot_id)
    assert with_overlays(job, recover).read_text() == "paid"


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


def test_new_bytecode_of_a_carried_environment_is_not_a_result(tmp_path):
    (job := Job(tmp_path)).start(
        f"{SETUP}; mkdir d/__pycache__; touch d/pyvenv.cfg d/__pycache__/old.pyc"
    )
    script = "for d in . d d/e; do mkdir -p $d/__pycache__; touch $d/__pycache__/m.pyc; done"
    script += "; touch d/e/m.pyc"
    expected = ["./__pycache__", "./__pycache__/m.pyc", "./d/e/m.pyc", "."], []
    assert run(job, "fresh", script, reuses=False)[1:] == expected
    assert run(job, "pooled", script)[1:] == expected
    assert with_overlays(job, lambda: run(job, "mounted", script))[1:] == expected
