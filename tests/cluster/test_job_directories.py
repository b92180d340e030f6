"""Packing, unpacking and write-back of `--carry` directories, on real files."""

import errno
import os
import random
import stat
import tarfile
import tempfile
from pathlib import Path
from unittest import mock

import pytest

from maxwell.cluster.transport.bundle_writer import write_bundles
from maxwell.errors import MaxwellError
from maxwell.util.file_trees.write_back.writer import WriteBack
from support.cluster.carried_job import Job, sh, unprivileged
from support.node.small_disk import fill, small

__all__ = ["small"]


@pytest.fixture
def job(tmp_path):
    return Job(tmp_path)


def test_cluster_credentials_are_not_carried(job):
    write_bundles(job.home / "cluster", ["localhost"])
    job.start("cp -r cluster/localhost box; mkdir own; touch own/bundle.json own/authority.json")
    assert [path.name for path in job.work.iterdir()] == ["own"]
    assert "credentials" in job.directories.pack(job.home).warnings[0]
    assert job.finish("touch out") == ""


def test_internal_links_arrive_and_external_ones_are_named(job):
    job.start()
    warnings = job.finish(
        "echo 1 > res; ln -s $PWD/res latest; ln res hard; ln -s nothing dangling; ln -s loop loop;"
        "ln -s /etc absolute; ln -s ../x escaping; ln -s . here; ln -s here/.. chained"
    )
    assert set(os.listdir(job.home)) == {"res", "latest", "hard", "dangling", "loop", "here"}
    assert (job.home / "latest").read_text() == (job.home / "hard").read_text() == "1\n"
    assert all(name in warnings for name in ("'absolute'", "'escaping'", "'chained'"))


def test_untouched_entries_are_neither_rewritten_nor_reported(job):
    job.start("ln -s /bin/sh python; echo old > a; ln a b; chmod 444 a; ln -s $PWD/a c")
    assert os.readlink(job.work / "python") == "/bin/sh"
    sh(job.home, "chmod 644 a; echo edited > a")
    assert job.finish("touch new") == ""
    assert (job.home / "b").read_text() == "edited\n"
    assert os.readlink(job.home / "c") == str(job.home / "a")


def test_special_files_are_named_in_a_bounded_warning(job):
    job.start()
    os.mknod(job.work / "a-socket", stat.S_IFSOCK)
    warnings = job.finish("touch res; mkfifo $(seq -f fifo%g 99)")
    assert os.listdir(job.home) == ["res"]
    assert "'a-socket', 'fifo1'" in warnings
    assert warnings.endswith("and 90 more")
    assert not job.error


@pytest.mark.parametrize("name", [b"\xff\xfe", b"x" * 255, b"a\nb\x1b", b"-rf", b"..."])
def test_unusual_names_round_trip(job, name):
    path = Path(os.fsdecode(name), os.fsdecode(name))
    (job.home / path.parent).mkdir()
    job.start()
    (job.work / path).write_text("result")
    os.mkfifo(job.work / path.parent / "fifo")
    assert job.finish().isprintable()
    assert (job.home / path).read_text() == "result"


def test_files_and_directories_replace_each_other(job):
    job.start(f"mkdir -p d/e; touch d/e/x f; ln -s {job.outside} link")
    assert job.finish("rm -r d f link; touch d; mkdir f link; touch f/x link/x") == ""
    assert all((job.home / path).is_file() for path in ("d", "f/x", "link/x"))


@pytest.mark.parametrize(
    ("local", "remote", "copy"),
    [
        ("touch d/mine", "rm -r d; touch d", "d.j"),
        ("ln -s ../../outside/x d/x", "touch d/x", "d/x.j"),
        ("mkfifo d/x", "touch d/x", "d/x.j"),
    ],
)
def test_conflicting_local_changes_are_preserved(job, local, remote, copy):
    job.start("mkdir d")
    sh(job.home, local)
    before = snapshot(job.home)
    assert job.finish(f"{remote}; touch res").endswith(f"): {copy!r}")
    assert snapshot(job.home) == before | {"res": b"", copy: b""}


def test_results_that_cannot_be_written_are_retained(job):
    job.start("mkdir d")
    before = snapshot(job.home)
    with mock.patch.object(WriteBack, "put_symlink", side_effect=OSError(errno.EIO, "I/O error")):
        warnings = job.finish("ln -s y d/x; touch res")
    assert snapshot(job.home) == before | {"res": b""}
    assert "): 'd" in warnings
    assert job.error == "some results not written back: I/O error"
    with tarfile.open(warnings.split()[-1]) as retained:
        assert "./res" in retained.getnames()


def test_missing_destination_is_recreated(job):
    job.start()
    job.home.rmdir()
    assert "recreated" in job.finish("touch res")
    assert (job.home / "res").exists()


def test_destination_replaced_by_a_symlink_is_not_followed(job):
    job.start()
    job.home.rmdir()
    job.home.symlink_to(job.outside)
    assert "results not written back" in job.finish("touch res")


@pytest.mark.parametrize("then", [":", "ln -s ../../outside j.1", "mkfifo j.1"])
def test_job_that_removes_its_directory_gets_a_warning(job, then):
    job.start()
    assert "results not saved" in job.finish(f"cd ..; rmdir j.1; {then}")


def test_unreadable_results_and_read_only_destinations_are_named():
    with tempfile.TemporaryDirectory() as root:
        job = Job(Path(root))
        job.start("mkdir ro; chmod 555 ro")
        sh(job.work, "mkdir closed; touch res secret closed/x ro/x; chmod 0 secret closed")
        with unprivileged(root):
            warnings = job.finish()
            expire_all(job)
        assert "not saved (Permission denied): 'closed', 'secret'" in warnings
        assert "not written back (Permission denied): 'ro/x'" in warnings
        assert (job.home / "res").exists()


def expire_all(job):
    undelivered = job.state / "jobs/undelivered"
    job.directories.expire()
    assert os.listdir(undelivered), "recent results are retained"
    for path in undelivered.iterdir():
        os.utime(path, (0, 0))
    job.directories.expire()
    assert not os.listdir(undelivered)


def test_deep_tree_is_truncated_and_removed(job):
    job.start()
    assert "too deeply nested" in job.finish(f"touch res; mkdir -p {'deep/' * 1_500}")
    assert (job.home / "res").exists()
    expire_all(job)


def test_oversized_input_is_rejected_and_oversized_result_is_skipped(job):
    job.start()
    assert "limit of 1 GiB): 'big'" in job.finish("truncate -s 2G big; touch res")
    assert job.error == "some results not saved: over the limit of 1 GiB"
    assert os.listdir(job.home) == ["res"]
    with pytest.raises(MaxwellError, match="limit of 1 GiB"):
        job.start("truncate -s 2G big")


def test_state_directory_is_never_sent(tmp_path):
    job = Job(tmp_path, state=tmp_path / "home/state")
    job.start("touch input state/token")
    assert os.listdir(job.work) == ["input"]


def test_stale_working_directory_is_not_reused(job):
    job.start("touch old")
    job.start("mv old new")
    assert os.listdir(job.work) == ["new"]


def test_resubmitting_repairs_a_corrupt_archive(job):
    job.start("touch input")
    job.uploads.link_as(job.sent, "").write_bytes(b"garbage" * 999)
    with pytest.raises(MaxwellError, match="failed to unpack"):
        job.directories.unpack(job.sent, "j.2")
    job.start()
    assert os.listdir(job.work) == ["input"]


@pytest.mark.parametrize("name", ["../../../outside/x", "{outside}/x", "link/x"])
def test_archive_cannot_write_outside_the_directory(job, tmp_path, name):
    with tarfile.open(tmp_path / "bad.tar", "w") as archive:
        link = tarfile.TarInfo("link")
        link.type, link.linkname = tarfile.SYMTYPE, str(job.outside)
        archive.addfile(link)
        archive.addfile(tarfile.TarInfo(name.format(outside=job.outside)))
    with pytest.raises(MaxwellError, match="failed to unpack"):
        job.directories.unpack(job.uploads.add_pinned(tmp_path / "bad.tar"), "j.1")
    assert not os.listdir(job.outside)


def test_archive_in_the_previous_format_unpacks(job, tmp_path):
    sh(job.home, "mkdir d; echo 1 > d/a; ln d/a hard; ln -s d/a soft")
    with tarfile.open(tmp_path / "old.tar", "w") as archive:
        archive.add(job.home, arcname=".")
    work = job.directories.unpack(job.uploads.add_pinned(tmp_path / "old.tar"), "j.1")
    assert snapshot(work) == snapshot(job.home)


def test_full_destination_keeps_the_old_file(tmp_path, small):
    job = Job(tmp_path, home=small)
    job.start("echo old > res")
    fill(small / "filler")
    assert "No space left on device): 'res'" in job.finish("seq 9999 > res")
    assert (small / "res").read_text() == "old\n"
    assert set(os.listdir(small)) == {"res", "filler"}


def test_job_that_fills_the_disk_does_not_leave_it_full(tmp_path, small):
    job = Job(tmp_path, state=small)
    job.start("seq 9999 > input")
    fill(job.work / "filler")
    with pytest.raises(MaxwellError, match="No space left"):
        job.directories.unpack(job.sent, "k.1")
    with pytest.raises(MaxwellError, match="No space left"):
        job.directories.pack(job.home)
    assert "results not saved: No space left" in job.finish()
    assert not os.listdir(small / "jobs")


def snapshot(root):
    def content(path):
        if path.is_symlink():
            return os.readlink(path)
        return path.read_bytes() if path.is_file() else stat.S_IFMT(path.stat().st_mode)

    paths = [Path(top, name) for top, dirs, files in os.walk(root) for name in dirs + files]
    return {str(path.relative_to(root)): content(path) for path in paths}


def populate(directory, rng, depth=0):
    for name in rng.sample("abc", 2):
        path, kind = directory / name, rng.randrange(4 if depth < 3 else 2)
        if kind == 0:
            path.write_bytes(rng.randbytes(rng.randrange(2_000)))
        elif kind == 1:
            path.symlink_to("../" * rng.randint(0, depth) + rng.choice("abc"))
        else:
            path.mkdir()
            populate(path, rng, depth + 1)


@pytest.mark.parametrize("seed", range(20))
def test_any_tree_can_replace_any_other(job, seed):
    rng = random.Random(seed)
    populate(job.home, rng)
    job.start()
    assert snapshot(job.work) == snapshot(job.home)
    sh(job.work, "rm -r ./*")
    populate(job.work, rng)
    results = snapshot(job.work)
    saved = job.directories.save("j.1", job.sent).digest
    assert snapshot(job.directories.unpack(saved, "j.2", job.sent)) == results
    warnings = job.finish()
    assert results.items() <= snapshot(job.home).items()
    expected = [] if results == snapshot(job.home) else ["deletions not applied"]
    assert [line.split(" (")[0] for line in warnings.splitlines()] == expected


def test_only_changes_are_saved_and_accumulate_across_attempts(job):
    job.start("mkdir -p d/e gone; seq 99999 > d/e/big; touch gone/x edited; ln -s d link")
    assert job.directories.save("j.1", job.sent).digest == job.sent
    sh(job.work, "rm -r gone; echo 1 > edited")
    work = job.directories.unpack(job.directories.save("j.1", job.sent).digest, "j.2", job.sent)
    sh(work, "touch d/e/new")
    digest = job.directories.save("j.2", job.sent).digest
    with tarfile.open(job.uploads.link_as(digest, "")) as archive:
        assert archive.getnames() == ["./d/e/new", "./edited", "."]
    restored = snapshot(job.directories.unpack(digest, "j.3", job.sent))
    assert restored == snapshot(job.work) | {"d/e/new": b""}


def test_deleting_results_spares_files_that_other_jobs_may_share(job):
    job.start("touch input")
    sh(job.work, "touch res")
    first, second = (job.directories.save("j.1", job.sent).digest for _ in range(2))
    whole = job.directories.save("j.1").digest
    for digest in (first, first, whole, job.sent):
        job.directories.delete_results(digest)
    assert set(os.listdir(job.uploads.directory)) == {second, whole, job.sent}


def test_both_versions_of_a_conflicting_file_are_kept(job):
    job.start("echo orig > f; echo taken > f.j; ln -s f link")
    sh(job.home, "echo mine >> f; echo mine > new; ln -sf mine link")
    before = snapshot(job.home)
    warnings = job.finish("echo job >> f; echo ours > new; ln -sf job link")
    copies = {"f.j-2": b"orig\njob\n", "new.j": b"ours\n", "link.j": "job"}
    assert snapshot(job.home) == before | copies
    assert all(repr(name) in warnings for name in copies)


def test_identical_changes_and_bytecode_caches_do_not_conflict(job):
    job.start("mkdir __pycache__")
    sh(job.home, "echo same > f; ln -s f link; echo 1 > __pycache__/m.pyc")
    paths = snapshot(job.home).keys()
    assert job.finish("echo same > f; ln -s f link; echo 2 > __pycache__/m.pyc") == ""
    assert snapshot(job.home).keys() == paths


def test_conflicting_file_with_no_room_for_a_suffix_gets_a_shorter_name(job):
    name = "x" * 255
    job.start()
    sh(job.home, f"echo mine > {name}")
    assert job.finish(f"echo job > {name}").endswith("x.j'")
    assert snapshot(job.home) == {name: b"mine\n", f"{name[2:]}.j": b"job\n"}


def test_repeated_delivery_makes_no_second_conflict_copy(job):
    job.start("echo old > f")
    sh(job.home, "echo mine > f")
    sh(job.work, "echo job > f; echo new > n")
    digest = job.directories.save("j.1").digest
    for _ in range(2):
        (warning,) = job.directories.write_back(digest, job.sent, job.home, "j").warnings
        assert warning.endswith(": 'f.j'")
        assert snapshot(job.home) == {"f": b"mine\n", "f.j": b"job\n", "n": b"new\n"}


def test_an_attempt_supersedes_only_its_own_tasks_files(job):
    def attempt(task, text):
        (job.directories.unpack(job.sent, "j.1") / "out").write_text(text)
        digest = job.directories.save("j.1", job.sent).digest
        error = job.directories.write_back(digest, job.sent, job.home, task, is_task=True).error
        return bool(error), (job.home / "out").read_text()

    job.start()
    assert [attempt("a", "1"), attempt("a", "22")] == [(False, "1"), (False, "22")]
    assert [attempt("b", "333"), attempt("b", "4444")] == [(True, "22")] * 2
    (job.home / "out").write_text("edited")
    assert attempt("a", "55555") == (True, "edited")
