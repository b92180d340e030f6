"""Exclusions and git repositories, for every kind of job that copies a working directory."""

import os
from contextlib import ExitStack, closing

import pytest

from support.git import COMMIT, shell
from support.vm_files import read_tree, write_tree
from support.write_back import Carry, ClusterVm, LocalVm, Upload

IGNORE = {".maxwellignore": "build/\n*.pyc\n.env\n*.log\n!keep.log\n"}
EXCLUDED = {
    "d/build/x": "host",
    "e/__pycache__/x.pyc": "host",
    ".env": "OPENAI_API_KEY=sk-0123456789",
}


@pytest.fixture(params=[LocalVm, ClusterVm, Carry, Upload], ids=lambda row: row.name)
def start(request, tmp_path):
    with ExitStack() as stack:

        def start_job(tree, setup=":"):
            row = request.param(tmp_path)
            shell(write_tree(row.home, tree), setup)
            row.start()
            return stack.enter_context(closing(row))

        yield start_job


def run(row, script):
    shell(row.work, script)
    return row.finish()


@pytest.mark.parametrize(
    "script",
    [
        "mkdir d/build; for f in d/build/x e/__pycache__/x.pyc .env; do echo job > $f; done",
        "rm -r d e .maxwellignore",
        "rm -r d e; echo job > e; ln -s e d",
        "echo job > d/build; mkdir .env",
        "echo > .maxwellignore; echo job > e/__pycache__/x.pyc",
    ],
)
def test_excluded_paths_are_not_sent_or_changed(start, script):
    row = start(IGNORE | EXCLUDED)
    assert read_tree(row.work).keys() == {".maxwellignore", "d", "e", "e/__pycache__"}
    report = run(row, f"{script}; touch new.log keep.log")
    found = read_tree(row.home)
    assert found.items() >= (IGNORE | EXCLUDED | {"keep.log": ""}).items()
    assert "new.log" not in found
    assert "'new.log'" in report


@pytest.mark.parametrize(
    ("name", "options", "then"),
    [
        (".", "", ":"),
        ("r", "", "git gc -q; git update-index --index-version 4"),
        ("r", "--object-format=sha256", ":"),
    ],
)
def test_new_repository_keeps_its_history(start, name, options, then):
    row = start({".maxwellignore": "objects\n*.pack\n"})
    report = run(row, f"git init -q {options} {name}; cd {name}; {COMMIT}; git tag v1; {then}")
    assert ("not written" in report) == ("git reset" in report) == bool(options)
    repair = "git reset -q" if options else ":"
    check = f"{repair}; git fsck --strict; git status -suno; {COMMIT}; git log --format=%s v1"
    assert shell(row.home / name, check) == "first\n"


def test_new_repository_has_no_hooks_or_settings(start):
    row = start({})
    refused = (
        "hooks/pre-commit", "commondir", "config.worktree", "objects/info/alternates", "CONFIG",
        "info/attributes", "rebase-merge/git-rebase-todo", "sequencer/todo",
        "worktrees/w/config.worktree", "remotes/origin", "refs/.git/config",
        "modules/m/commondir", "modules/m/hooks/update", "modules/a/b/config.worktree",
        "modules/m/objects/info/alternates",
    )  # fmt: skip
    shell(row.work, f"git init -q; {COMMIT}; git config include.path ../f.cfg")
    shell(row.work, "git config core.fsmonitor 'touch ran'; ln -s ../../f .git/refs/link")
    write_tree(row.work / ".git", dict.fromkeys(refused, "../f"))
    report = run(row, "mkdir a b; echo 'gitdir: ../c' > a/.git; ln -s ../c b/.git")
    assert "commented out" in report
    assert "protected" in report
    for path in (*refused, "refs/link", "../a/.git", "../b/.git"):
        assert not os.path.lexists(row.home / ".git" / path), path
    settings = shell(row.home, "git status -s; git config --local --list")
    assert settings == "core.repositoryformatversion=0\ncore.bare=false\n"


@pytest.mark.parametrize("name", ["lib", "vendor/lib"])
def test_new_submodule_keeps_its_history_but_not_its_settings(start, name):
    row = start({})
    shell(row.work, f"git init -q; git init -q {name}; cd {name}; {COMMIT}")
    add = f"git submodule add -q ./{name} {name}"
    settings = f"cd {name}; git config core.pager x; touch $(git rev-parse --git-dir)/hooks/update"
    run(row, f"{add}; git submodule -q absorbgitdirs; {COMMIT}; {settings}")
    assert not (row.home / ".git/modules" / name / "hooks/update").exists()
    check = "git fsck --strict; ! git config --local core.pager; git log --format=%s"
    assert shell(row.home, f"git submodule -q update --init; cd {name}; {check}").endswith(
        "first\n"
    )
    assert (row.home / name / ".git").is_file()


def test_repository_inside_the_refs_of_a_new_submodule_is_inactive(start):
    row = start({})
    inner = ".git/modules/m/refs/x"
    run(row, f"git init -q; git init -q --bare {inner}")
    shell(row.home, f"! git --git-dir {inner} rev-parse")


def test_new_bare_repository_is_inactive_until_renamed(start):
    row = start({})
    report = run(row, f"git init -q; {COMMIT}; git clone -q --bare . bare")
    assert "bare git repository" in report
    assert "conflict" not in report
    shell(row.home, "! git --git-dir bare log")
    (aside,) = row.home.glob(f"bare/*.{row.suffix}")
    aside.rename(aside.with_suffix(""))
    assert shell(row.home, "git --git-dir bare log --format=%s") == "first\n"


def test_bare_repository_of_the_host_accepts_only_history(start):
    row = start({}, "git init -q --bare bare")
    push = f"git init -q r; cd r; {COMMIT}; git push -q ../bare HEAD; cd ../bare"
    assert "protected" in run(row, f"{push}; git config core.pager x; touch hooks/update")
    check = "test ! -e hooks/update; git log --format=%s; ! git config core.pager"
    assert shell(row.home / "bare", check) == "first\n"


def test_files_that_the_hosts_git_uses_are_protected(start):
    setup = """git init -q; git config include.path ../shared; ln -s ../../lint .git/hooks/pre-push
        git config -f shared includeIf.onbranch:x.path 'more cfg'; ln -s tools link
        git config -f shared core.hooksPath .husky/_; git config core.fsmonitor link/watch
        git init -q sub; git -C sub config core.hooksPath missing/hooks"""
    row = start({"lint": "host", "tools/watch": "host", ".husky/_/h": "host"}, setup)
    paths = ("shared", "more cfg", "lint", "tools/watch", ".husky/_/h", ".husky/pre-commit")
    write_tree(row.work, dict.fromkeys((*paths, "tools/other"), "job"))
    report = run(row, "rm link; mkdir link; ln -s ../tools sub/missing")
    assert (
        shell(row.home, "grep -rlx job .; find sub -type l; readlink link")
        == "./tools/other\ntools\n"
    )
    assert "git uses it as a hook or configuration" in report


def test_global_hooks_path_also_applies_to_new_repositories(start, tmp_path, monkeypatch):
    (tmp_path / "global").write_text("[core]\nhooksPath = .githooks\n")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "global"))
    row = start({})
    run(row, "mkdir -p a/.githooks b; touch a/.githooks/pre-commit; ln -s . b/.githooks")
    assert shell(row.home, "find . ! -type d") == ""


def test_repository_that_the_user_creates_meanwhile_is_untouched(start):
    row = start({})
    shell(row.home, "git init -q")
    assert "protected" in run(row, f"git init -q; {COMMIT}")
    assert shell(row.home, "find .git/objects .git/refs -type f") == ""


@pytest.mark.parametrize("ignored", ["", "sub/"])
@pytest.mark.parametrize("options", ["", "--bare", "--separate-git-dir ../elsewhere"])
def test_hooks_of_a_repository_in_another_directory_are_protected(start, ignored, options):
    setup = f"git init -q {options} d/sub; git -C d/sub config core.hooksPath ../../a"
    row = start({"a/pre-commit": "host", ".maxwellignore": ignored}, setup)
    assert "as a hook" in run(row, "echo job > a/pre-commit")
    assert (row.home / "a/pre-commit").read_text() == "host"


@pytest.mark.parametrize("script", [": > $f", "rm $f", "rm $f; mkdir $f; touch $f/x"])
def test_existing_ignore_file_is_protected_at_any_depth(start, script):
    row = start({"old/.maxwellignore": "secret"})
    assert "later jobs" in run(row, f"cp -r old new; f=old/.maxwellignore; {script}")
    for name in ("old", "new"):
        assert read_tree(row.home / name) == {".maxwellignore": "secret"}


def test_refused_git_directory_is_reported_without_its_content(start):
    report = run(start({}), f"git init -q; {COMMIT}; git worktree add -q w")
    assert "'.git/worktrees'" in report
    assert "worktrees/" not in report


@pytest.mark.parametrize("start", [Carry], indirect=True)
@pytest.mark.parametrize("meanwhile", [":", "git pack-refs", "git commit -qm user --allow-empty"])
def test_packed_refs_replace_only_the_refs_that_they_contain(start, meanwhile):
    row = start({}, f"git init -q; {COMMIT}; git branch old; git branch a/b; git tag v1")
    shell(row.home, meanwhile)
    report = run(row, "git commit -qm job --allow-empty; git branch -qD old; git gc -q")
    newest = {":": "job", "git pack-refs": "first"}.get(meanwhile, "user")
    log = shell(row.home, "git show -s --format=%s HEAD; git show -s --format=%s old a/b v1")
    assert log == f"{newest}\nfirst\n"
    assert "refs/heads/old" in report


@pytest.mark.parametrize("start", [Carry], indirect=True)
def test_carried_command_returns_history_but_nothing_that_git_runs(start):
    row = start({}, "git init -q")
    hook, annexed = ".git/hooks/post-commit", ".git/annex/objects/ab/key"
    script = f"{COMMIT}; git config core.fsmonitor 'touch ran; false'; "
    script += f"echo touch ran > {hook}; chmod +x {hook}; "
    report = run(row, f"{script} mkdir -p {os.path.dirname(annexed)}; echo data > {annexed}")
    shell(row.home, "git status; git commit -qm user --allow-empty")
    assert not (row.home / "ran").exists()
    assert shell(row.home, f"git log --format=%s; cat {annexed}") == "user\nfirst\ndata\n"
    assert "'.git/config'" in report
