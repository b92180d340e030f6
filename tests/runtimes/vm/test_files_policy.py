"""Exclusions and the rules for git hold across change sets, pauses, moves and `--dir`."""

import itertools
import random
import shutil

import pytest

from maxwell.config.schema import DirConfig
from maxwell.errors import VmError
from maxwell.runtimes.vm.files import share_tree
from maxwell.runtimes.vm.files.shares import plan_shares
from maxwell.runtimes.vm.files.transfer import FileTransfer
from maxwell.util.file_trees.write_back.git.layout import has_signature
from support.git import shell
from support.runtimes.vm.write_back import start
from support.vm_files import change_set, deleted, directory, file, read_tree, symlink, write_tree


@pytest.mark.parametrize("recovers", [False, True])
@pytest.mark.parametrize("moves", [False, True])
def test_resumed_vm_keeps_its_patterns_and_its_repository(tmp_path, moves, recovers):
    work = write_tree(tmp_path / "work", {".maxwellignore": "data", "data/x": "host"})
    first = start(work)
    first.feed(change_set(directory(".git"), file(".git/HEAD", "old")))
    (work / ".maxwellignore").unlink()
    work = shutil.copytree(work, tmp_path / "moved") if moves else work
    shares = plan_shares(work, (), {})
    second = FileTransfer(shares, 1_000, first.state(), is_recovery=recovers, is_consistent=True)
    second.feed(change_set(file(".git/HEAD", "newer"), directory("data"), file("data/x", "job")))
    assert read_tree(work) == {".git": None, ".git/HEAD": "newer", "data": None, "data/x": "host"}


def test_repeated_write_back_completes_a_repository(tmp_path):
    first, second = start(tmp_path), start(tmp_path)
    records = [directory(".git"), file(".git/config", ""), file(".git/HEAD", "job")]
    first.feed(change_set(*records[:2]))
    second.feed(change_set(*records))
    assert read_tree(tmp_path / ".git").keys() == {"config", "HEAD"}


def test_shared_git_directory_accepts_only_history(tmp_path):
    tree = {"HEAD": "host", "config": "host", "hooks": None, "refs": None}
    git = write_tree(tmp_path / ".git", tree)
    records = [file(path, "job") for path in ("config", "hooks/update", "commondir", "refs/x")]
    transfer = start(tmp_path, dirs=[DirConfig(guest=str(git), host=git)])
    transfer.feed(change_set(*records, deleted("config"), symlink("hooks", ".."), share=1))
    assert read_tree(git) == tree | {"refs/x": "job"}


def test_no_order_of_changes_completes_a_bare_repository(tmp_path):
    generator = random.Random(1)
    names = ["HEAD", "objects", "refs", "commondir", "refs/x"]
    makers = [directory, deleted, lambda path: file(path, ""), lambda path: symlink(path, "x")]
    records = [make(name) for make, name in itertools.product(makers, names)]
    recreate = [deleted("refs"), file("HEAD", ""), directory("objects"), file("refs/x", "")]
    for number in range(30):
        work = write_tree(tmp_path / str(number), {"refs": None})
        transfer = start(work)
        for step in recreate:
            transfer.feed(change_set(*(generator.choices(records, k=5) if number else [step])))
            assert not has_signature(str(work))


def test_inner_directory_inherits_patterns_unless_it_is_excluded(tmp_path):
    write_tree(tmp_path, dict.fromkeys(["a/x.key", "a/big", "a/kept", "b/y.key"], ""))
    dirs = [DirConfig(guest=str(tmp_path / name), host=tmp_path / name) for name in "ab"]
    shares = plan_shares(tmp_path, dirs, {}, patterns=["*.key", "/a/big", "b"])
    counter = share_tree.SizeCounter()
    paths = [entry.path for share in shares for entry in share_tree.walk_share(share, counter)]
    assert paths == ["kept", "y.key"]


def test_time_for_matching_is_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(share_tree, "_MATCHING_NS_MAX", -share_tree._MATCHING_NS_PER_ENTRY - 1)
    with pytest.raises(VmError, match="too long to match"):
        plan_shares(write_tree(tmp_path, {"a": ""}), (), {}, patterns=["b"])


@pytest.mark.parametrize("repository", ["project", "project/work", "project/work/sub"])
def test_hooks_in_another_share_are_protected(tmp_path, repository):
    hooks = write_tree(tmp_path, {"project/work": None, "hooks/update": "host"}) / "hooks"
    shell(tmp_path, f"git init -q {repository}; git -C {repository} config core.hooksPath {hooks}")
    transfer = start(tmp_path / "project/work", dirs=[DirConfig(guest=str(hooks), host=hooks)])
    transfer.feed(change_set(file("update", "job"), share=1))
    assert read_tree(hooks) == {"update": "host"}


def test_renamed_repository_is_reported_as_left_behind(tmp_path):
    git = write_tree(tmp_path / "old/.git", {"HEAD": "host"})
    transfer = start(tmp_path, dirs=[DirConfig(guest=str(git), host=git)])
    transfer.feed(change_set(directory("new"), directory("new/.git"), deleted("old")))
    (warning,) = transfer.take_warnings()
    assert "still holds the protected path 'old/.git'" in warning
    transfer.feed(change_set(file("new/.git/HEAD", "job")))
    assert "created a git repository" in transfer.take_warnings()[0]


def test_file_that_becomes_protected_while_it_arrives_is_refused(tmp_path):
    transfer = start(tmp_path)
    stream = change_set(directory(".git"), file(".git/config", "content"))
    middle = stream.index(b"content") + 1
    transfer.feed(stream[:middle])
    (tmp_path / ".git").rename(tmp_path / "moved")
    (tmp_path / ".git").write_text("gitdir: moved")
    transfer.feed(stream[middle:])
    assert read_tree(tmp_path / "moved") == {}
    assert "protected" in " ".join(transfer.take_warnings())
