"""The rules for writing a job's files back, checked for every kind of job.

Each test creates a directory, starts a job on a copy, and changes both with shell commands. A test
that depends on `row.name` documents a deliberate difference.
"""

from __future__ import annotations

import itertools
import os
import random
import resource
import signal
import stat
import sys
import tempfile
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from maxwell.util.file_trees.archive.directory_walk import remove_tree
from support.cluster.carried_job import sh, unprivileged
from support.engine.file_size_limit import file_size_limit
from support.vm_files import read_tree, write_tree
from support.write_back import ROWS, Module

TREE = {"a": "old", "d": None, "d/b": "old"}
LONG = "n" * 255
GONE = "(gone)"
RENAMED = "conflicting results saved under new names"
UNAPPLIED = "deletions not applied (missing from the job's results)"


@pytest.fixture(params=ROWS, ids=lambda row: row.name)
def start(request):
    """Returns a function that starts a job. Nothing may change in `../outside` or be left over."""
    with ExitStack() as stack:

        def start_job(setup=":", tree=TREE):
            # Unlike `tmp_path`, this is accessible after dropping privileges.
            root = Path(tempfile.mkdtemp()).resolve()
            stack.callback(remove_tree, root)
            outside = write_tree(root / "outside", {"b": "outside"})
            stack.callback(lambda: check_equal(read_tree(outside), {"b": "outside"}))
            row = request.param(root)
            sh(
                write_tree(row.home, tree),
                f"{setup}; find . -type f -exec touch -d 2020-01-01 {{}} +",
            )
            row.start()
            return stack.enter_context(closing(row))

        start_job.row = request.param
        yield start_job


def check_equal(found, expected):
    assert found == expected


def run(row, job, user=":"):
    """Makes both sides' changes, in which `put PATH TEXT` writes a file, and returns the report."""
    for directory, script in ((row.work, job), (row.home, user)):
        sh(directory, f'put() {{ printf %s "$2" > "$1"; }}; S={row.suffix}; {script}')
    report = row.finish()
    assert not list(row.home.rglob(".maxwell-*"))
    return report


def changed(row, changes):
    """Returns `TREE` with changes, in whose names `$S` is the conflict suffix."""
    tree = TREE | {path.replace("$S", row.suffix): text for path, text in changes.items()}
    return {path: text for path, text in tree.items() if text != GONE}


def mode(path):
    return stat.S_IMODE(path.lstat().st_mode)


@contextmanager
def umask(mask):
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)


# Each case has the job's commands, the user's commands, and the resulting changes.
QUIET = {
    "new": ("put n job; mkdir -p e/f g; put e/f/n job", ":",
            {"n": "job", "e": None, "e/f": None, "e/f/n": "job", "g": None}),
    "changed": ("put a job; put d/b ''", ":", {"a": "job", "d/b": ""}),
    "user-edits": ("put n job", "put a user; put m user", {"a": "user", "m": "user", "n": "job"}),
    "user-deletes": ("put n job", "rm -r a d", {"a": GONE, "d": GONE, "d/b": GONE, "n": "job"}),
    "both-delete": ("rm -r a d", "rm -r a d", {"a": GONE, "d": GONE, "d/b": GONE}),
    "same-change": ("put a x; mkdir e; put e/n x; ln -s a l",) * 2
                   + ({"a": "x", "e": None, "e/n": "x", "l": "-> a"},),
    "file-to-directory": ("rm a; mkdir a; put a/n job", ":", {"a": None, "a/n": "job"}),
    "directory-to-file": ("rm -r d; put d job", ":", {"d": "job", "d/b": GONE}),
    "to-symlinks": ("rm -r a d; ln -s d a; ln -s x d", ":",
                    {"a": "-> d", "d": "-> x", "d/b": GONE}),
    "bytecode": ("mkdir __pycache__; put __pycache__/m.pyc job",
                 "mkdir __pycache__; put __pycache__/m.pyc user",
                 {"__pycache__": None, "__pycache__/m.pyc": "job"}),
}  # fmt: skip
CONFLICTS = {
    "both-edit": ("put a job", "put a user", {"a": "user", "a.$S": "job"}),
    "same-size": ("put a job", "put a usr", {"a": "usr", "a.$S": "job"}),
    "both-create": ("put d/n job", "put d/n user", {"d/n": "user", "d/n.$S": "job"}),
    "both-link": ("ln -s a l", "ln -s d l", {"l": "-> d", "l.$S": "-> a"}),
    "name-taken": ("put a job", "put a user; put a.$S mine; mkdir a.$S-2",
                   {"a": "user", "a.$S": "mine", "a.$S-2": None, "a.$S-3": "job"}),
    "file-meets-directory": ("put a job", "rm a; mkdir a", {"a": None, "a.$S": "job"}),
    "file-meets-symlink": ("put a job", "ln -sf ../outside/b a",
                           {"a": "-> ../outside/b", "a.$S": "job"}),
    "directory-meets-edit": ("rm a; mkdir a; put a/n job", "put a user",
                             {"a": "user", "a.$S": None, "a.$S/n": "job"}),
    "file-meets-edit-below": ("rm -r d; put d job", "put d/b user",
                              {"d/b": "user", "d.$S": "job"}),
    "directory-became-file": ("put d/b job; put d/n job", "rm -r d; put d user",
                              {"d": "user", "d/b": GONE, "d.$S": None, "d.$S/b": "job",
                               "d.$S/n": "job"}),
}  # fmt: skip


@pytest.mark.parametrize("case", QUIET)
def test_changes_merge_without_a_warning(start, case):
    job, user, changes = QUIET[case]
    row = start()
    assert run(row, job, user) == ""
    assert read_tree(row.home) == changed(row, changes)


@pytest.mark.parametrize("case", CONFLICTS)
def test_conflict_keeps_both_versions(start, case):
    job, user, changes = CONFLICTS[case]
    row = start()
    report = run(row, job, user)
    assert read_tree(row.home) == changed(row, changes)
    assert f"{row.prefix}{RENAMED} (also changed locally or by another job): " in report
    assert f".{row.suffix}" in report


DELETED = {
    "file": ("put a job", "rm a", {"a": GONE, "a.$S": "job"}, "a"),
    "symlink": ("ln -sf d a", "rm a", {"a": GONE, "a.$S": "-> d"}, "a"),
    "moved": ("put a job", "mv a m", {"a": GONE, "m": "old", "a.$S": "job"}, "a"),
    "directory": ("put d/b job", "rm -r d", {"d/b": GONE, "d/b.$S": "job"}, "d/b"),
}


@pytest.mark.parametrize("case", DELETED)
def test_file_that_the_user_deleted_and_the_job_changed_is_a_conflict(start, case):
    job, user, changes, path = DELETED[case]
    row = start()
    report = run(row, job, user)
    assert read_tree(row.home) == changed(row, changes)
    assert f"{RENAMED} (deleted locally or by another job): '{path}.{row.suffix}'" in report


def test_deleted_directory_returns_only_for_new_results_and_with_a_warning(start):
    row = start("mkdir e")
    report = run(row, "put d/n job; chmod 700 e", "rm -r d e")
    assert read_tree(row.home) == {"a": "old", "d": None, "d/n": "job"}
    assert report == f"{row.prefix}recreated for results (deleted locally or by another job): 'd'"


def test_deleted_bytecode_cache_is_not_a_conflict(start):
    row = start(tree={"__pycache__/m.pyc": "old"})
    assert run(row, "put __pycache__/m.pyc job", "rm -r __pycache__") == ""
    assert read_tree(row.home) == {"__pycache__": None, "__pycache__/m.pyc": "job"}


@pytest.mark.parametrize("job", ["mv a.$S a", "cp a.$S a; put a.$S other"])
def test_conflict_copy_is_not_a_file_that_the_job_deletes_or_changes(start, job):
    row = start(tree={"a": "old", f"a.{start.row.suffix}": "result"})
    run(row, job, "put a user")
    assert {"user", "result"} <= set(read_tree(row.home).values())


def test_conflict_name_is_shortened_to_fit(start):
    row = start()
    report = run(row, f"put {LONG} job", f"put {LONG} user")
    (copy,) = row.home.glob(f"n*.{row.suffix}")
    assert read_tree(row.home) == TREE | {LONG: "user", copy.name: "job"}
    assert f"n.{row.suffix}" in report


def test_unchanged_files_are_not_touched(start):
    row = start("ln -s a link")
    paths = [row.home / name for name in ("a", "d", "d/b", "link")]
    before = [(path.lstat().st_ino, path.lstat().st_ctime_ns) for path in paths]
    assert run(row, "cat a d/b > n") == ""
    assert [(path.lstat().st_ino, path.lstat().st_ctime_ns) for path in paths] == before


def test_deletions(start):
    row = start()
    report = run(row, "mv a n; rm -r d")
    assert report == ("" if row.applies_deletions else f"{UNAPPLIED}: 'd', 'a'")
    assert read_tree(row.home) == ({} if row.applies_deletions else TREE) | {"n": "old"}


def test_deletion_spares_what_the_user_changed(start):
    row = start()
    report = run(row, "rm -r a d", "put a user; put d/n user")
    kept = {"d/b": GONE} if row.applies_deletions else {}
    assert read_tree(row.home) == changed(row, {"a": "user", "d/n": "user"} | kept)
    assert len(report.splitlines()) == (2 if row.applies_deletions else 1)


def test_stale_git_files_have_their_own_warning(start):
    row = start(tree={".git/refs/heads/main": "old"})
    report = run(row, "rm -f .git/refs/heads/main")
    assert ("hide the job's commits): '.git/refs/heads/main'" in report) == (row.name == "carry")


def test_replaced_directory_with_a_new_file_stays(start):
    row = start()
    assert run(row, "rm -r d; put d job", "put d/n user")
    kept = {"d/b": GONE} if row.applies_deletions else {}
    assert read_tree(row.home) == changed(row, {"d/n": "user", "d.$S": "job"} | kept)


def test_modes_and_times_of_new_entries(start):
    with umask(0o027):
        row = start()
        run(row, "put x ''; chmod 4750 x; touch -d @1234567890.5 x; put w ''; mkdir e")
    assert [mode(row.home / name) for name in "xwe"] == [0o750, 0o640, 0o750]
    assert (row.home / "x").stat().st_mtime == 1234567890.5


def test_modes_that_the_job_sets(start):
    """A module cannot set modes. Results from another machine are not writable by others."""
    if start.row is Module:
        return
    with umask(0o027):
        row = start()
        run(row, "chmod 755 a; put w ''; chmod 666 w; mkdir -m 777 e")
    expected = [0o755, 0o666, 0o777] if row.name == "vm" else [0o755, 0o644, 0o750]
    assert [mode(row.home / name) for name in "awe"] == expected


def test_new_content_keeps_the_users_mode(start):
    row = start("chmod 664 a d/b")
    assert run(row, "put a job; put d/b job", "chmod 600 a") == ""
    assert read_tree(row.home) == TREE | {"a": "job", "d/b": "job"}
    assert (mode(row.home / "a"), mode(row.home / "d/b")) == (0o600, 0o664)


def test_symlink_that_leaves_the_directory(start):
    row = start()
    report = run(row, f"ln -s {row.root}/outside l")
    if row.name in {"carry", "upload"}:
        assert read_tree(row.home) == TREE
        assert "'l'" in report
    else:
        assert (read_tree(row.home), report) == (TREE | {"l": f"-> {row.root}/outside"}, "")


def test_symlink_that_the_job_replaces_is_not_followed(start):
    row = start("ln -s d l; ln -s a m")
    assert run(row, "rm l m; mkdir l; put l/b job; put m job") == ""
    assert read_tree(row.home) == TREE | {"l": None, "l/b": "job", "m": "job"}


@pytest.mark.parametrize(
    ("job", "saved"),
    [
        ("put d/b job", {"d.$S": None, "d.$S/b": "job"}),
        ("mkdir d/f; put d/f/n job", {"d.$S": None, "d.$S/f": None, "d.$S/f/n": "job"}),
        ("put d/e/n job", {"d.$S": None, "d.$S/e": None, "d.$S/e/n": "job"}),
        ("rm d/b", {}),
    ],
)
def test_directory_that_became_a_symlink_is_not_followed(start, job, saved):
    row = start("mkdir d/e")
    report = run(row, f"{job}; put n job", "mv d moved; ln -s moved d")
    moved = {"d": "-> moved", "d/b": GONE, "moved": None, "moved/b": "old"}
    assert read_tree(row.home) == changed(row, moved | saved | {"moved/e": None, "n": "job"})
    conflict = f"{RENAMED} (also changed locally or by another job): 'd.{row.suffix}'"
    assert report == row.prefix + conflict or not saved


def test_mode_change_in_a_directory_that_became_a_file_is_not_a_failure(start):
    row = start()
    assert "Not a directory" not in run(row, "chmod 755 d/b", "rm -r d; put d user")
    assert (row.home / "d").read_text() == "user"


def test_root_that_became_a_symlink_is_not_followed(start):
    row = start()
    report = run(row, "put b job; rm a", "cd ..; mv home moved; ln -s outside home")
    assert report or row.name == "upload"  # `download` takes any path to a directory.
    if row.name == "upload":
        (row.root / "outside/b.job").unlink()


def test_hard_links(start):
    """Only a module writes through a hard link, as it would without a private copy."""
    row = start("ln a ../link")
    assert run(row, "put a job; ln a n") == ""
    assert read_tree(row.home) == TREE | {"a": "job", "n": "job"}
    assert (row.root / "link").read_text() == ("job" if row.name == "module" else "old")


@pytest.mark.parametrize("path", [".git/config", "d/.GIT/config"])
def test_git_directories_are_protected(start, path):
    row = start("mkdir .git; echo > .git/config")
    before = read_tree(row.home)
    report = run(row, f"mkdir -p {os.path.dirname(path)}; put {path} job")
    if row.name == "module":
        assert ((row.home / path).read_text(), report) == ("job", "")
    else:
        assert read_tree(row.home) == before
        assert "protected" in report


def test_names_that_are_not_utf8(start):
    old, new = os.fsdecode(b"d/\xff\n"), os.fsdecode(b"\xfe\x1b")
    row = start(tree=TREE | {old: "old"})
    write_tree(row.work, {old: "job", new: "job"})
    write_tree(row.home, {new: "user"})
    assert row.finish().endswith(f"'\\xfe\\x1b.{row.suffix}'")
    assert read_tree(row.home) == changed(row, {old: "job", new: "user", f"{new}.$S": "job"})


def test_read_only_directory(start):
    """A module rewrites a writable file in place. Other jobs need a writable directory."""
    row = start()
    sh(row.work, "echo job | tee a d/b d/n")
    row.collect()
    (row.home / "d").chmod(0o555)
    with unprivileged(row.root):
        report = row.deliver()
    in_place = {"d/b": "job\n"} if row.name == "module" else {}
    assert read_tree(row.home) == TREE | {"a": "job\n"} | in_place
    assert mode(row.home / "d") == 0o555
    assert "Permission denied" in report
    assert "d/n" in report


def test_read_only_directory_in_the_results(start):
    row = start()
    assert run(row, "mkdir e; put e/n job; chmod 555 e") == ""
    assert read_tree(row.home) == TREE | {"e": None, "e/n": "job"}
    assert mode(row.home / "e") & stat.S_IRWXU == stat.S_IRWXU


def test_full_disk_keeps_the_old_file(start):
    row = start()
    sh(row.work, "seq 9999 > a; seq 9999 > big; echo fits > n; rm d/b")
    row.collect()
    with file_size_limit(5_000):
        report = row.deliver()
    # A deleted file may have been renamed to one that failed, which only a module has kept nearby.
    deleted = {"d/b": GONE} if row.name == "module" else {}
    assert read_tree(row.home) == changed(row, {"n": "fits\n"} | deleted)
    assert all(text in report for text in ("File too large", "big"))
    if row.name == "module":
        assert sorted(os.listdir(next(row.root.glob("maxwell-kept-*")))) == ["a", "big"]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_kill_during_a_write_keeps_the_old_file(start):
    row = start()
    sh(row.work, "seq 9999 > d/b; mv a z")
    row.collect()
    if (pid := os.fork()) == 0:
        try:
            signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            with file_size_limit(5_000):
                row.deliver()
        finally:
            os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGXFSZ
    found = {path: text for path, text in read_tree(row.home).items() if ".maxwell-" not in path}
    assert found in (TREE, TREE | {"z": "old"})


@pytest.mark.slow
def test_truncated_results_are_reported_and_delete_nothing(start):
    if start.row is Module:
        return  # Its results are not sent anywhere.
    results = {"d/b": "1" * 700, "n": "2" * 700, "z": "old"}
    for index in itertools.count():
        row = start()
        write_tree(row.work, results)
        (row.work / "a").unlink()
        row.collect()
        lengths = list(row.truncations())
        if index == len(lengths):
            break
        row.truncate(lengths[index])
        assert row.deliver(), lengths[index]
        found = read_tree(row.home)
        assert found.keys() >= TREE.keys()
        assert found.items() <= TREE.items() | results.items()


def mutate(root, generator, author, count):
    """Makes random changes. Every file gets content that no other version has."""
    for number in range(count):
        directories = [p for p in sorted(root.rglob("*")) if p.is_dir() and not p.is_symlink()]
        path = generator.choice([root, root, *directories]) / generator.choice("abc")
        action = generator.choice(["write", "write", "write", "mkdir", "mkdir", "link", "delete"])
        if action != "write" or path.is_symlink() or path.is_dir():
            remove_tree(path)
        if action == "write":
            path.write_text(f"{author} {number}")
        elif action == "mkdir":
            path.mkdir()
        elif action == "link":
            path.symlink_to(f"{author}-{number}")
    return read_tree(root)


@pytest.mark.parametrize(
    "seeds", [range(8), pytest.param(range(8, 400), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_no_version_is_lost_without_a_report(start, seeds, tmp_path):
    for seed in seeds:
        generator = random.Random(seed)
        base = mutate(write_tree(tmp_path / str(seed), {}), generator, "base", 12)
        row = start(f"cp -a {tmp_path}/{seed}/. .", tree={})
        job = mutate(row.work, generator, "job", 6)
        user = mutate(row.home, generator, "user", generator.choice([0, 2, 5]))
        report = row.finish()
        found = read_tree(row.home)
        for path, text in user.items():
            if text != base.get(path, GONE) or text == job.get(path, GONE):
                assert found.get(path, GONE) == text, (seed, path)
        for path, text in job.items():
            if text is None or found.get(path) == text:
                continue
            if text == base.get(path):
                assert user.get(path) != text, (seed, path)
            elif text in found.values():
                (copy,) = (other for other in found if found[other] == text)
                assert copy[: copy.index(".")] + f".{row.suffix}" in report, (seed, path)
            else:
                names = (path, *map(str, Path(path).parents))
                assert any(repr(name) in report for name in names), (seed, path)
        for path, text in base.items():
            if path not in user and text is not None and job.get(path, GONE) is not None:
                assert path not in found, (seed, path)
        if user == base:
            assert report == "" or not row.applies_deletions, seed
            assert all(line.startswith(UNAPPLIED) for line in report.splitlines()), seed
            assert bool(report) == (found != job), seed
            assert found == job if row.applies_deletions else found.items() >= job.items(), seed


@pytest.mark.slow
def test_cost_is_linear_in_the_number_of_files(start):
    """Counts function calls, which do not depend on the machine's load."""

    def cost(count):
        names = [f"{kind}/{number}" for kind in ("edit", "both", "gone") for number in range(count)]
        row = start(tree=dict.fromkeys(names, "old"))
        write_tree(row.work, dict.fromkeys(names, "job"))
        write_tree(row.home, dict.fromkeys(names[count : 2 * count], "user"))
        sh(row.work, "rm -r gone; touch gone")
        row.collect()
        calls = itertools.count()
        sys.setprofile(lambda *_: next(calls))
        try:
            row.deliver()
        finally:
            sys.setprofile(None)
        return next(calls)

    assert cost(100) < 5.5 * cost(20)
