"""Tests the sandbox's home directory, additional directories and git repositories."""

from __future__ import annotations

import os
import random
import shutil
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

import maxwell
from maxwell.errors import ConfigError
from maxwell.runtimes.command.confine.git_repository import find_repository
from support.runtimes.command.sandbox import run_confined, skip_without_sandbox

pytestmark = [pytest.mark.slow, pytest.mark.tier("ci")]

GIT = "git -c user.name=a -c user.email=a@example.invalid -c protocol.file.allow=always"


@pytest.fixture(autouse=True)
def _directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    host("mkdir work data out; echo content > data/file")


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    host(
        "git init -q repo; cd repo; mkdir sub; touch sub/file sub/ignored; echo ignored >.gitignore"
        f"; git add .; {GIT} commit -qm first; git worktree add -qd '../a trée'; touch untracked"
        "; git remote add origin https://user:token@example.invalid/r"
    )
    return tmp_path / "repo"


def host(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def start(
    script: str, cwd: str = "work", shell: str = "sh", is_forked=False, **options
) -> list[str]:
    result = run_confined([shell, "-ec", script], is_forked=is_forked, cwd=cwd, **options)
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


@pytest.fixture
def confined(is_forked: bool):
    """`start` alone is for errors of Maxwell, and for programs that are not Python's to start."""
    return partial(start, is_forked=is_forked)


def test_home_is_writable_and_discarded(confined) -> None:
    for _ in range(2):
        assert confined("mkdir ~/.cache; echo x > ~/.cache/x; cat ~/.cache/x") == ["x"]


@pytest.mark.parametrize("guest", ["/run/home", "/run/home/.cache"])
def test_home_can_persist(confined, guest: str) -> None:
    confined("mkdir -p ~/.cache; touch ~/.cache/kept", dirs={guest: "out"})
    assert list(Path("out").rglob("kept"))


def test_directories_get_the_working_directory_protections(confined, tmp_path: Path) -> None:
    host("mkdir out/.git; echo OPENAI_API_KEY=fake > data/.env")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("data/socket")
        script = (
            "cp ../data/file /out; cat ../data/.env; test ! -S ../data/socket; "
            "test ! -w ../data; test ! -w /out/.git"
        )
        assert confined(script, dirs=["data:ro", "out:/out"]) == ["OPENAI_API_KEY="]
    assert (tmp_path / "out/file").read_text() == "content\n"


@pytest.mark.parametrize(
    ("dirs", "message"),
    [
        (["missing"], "no such directory"),
        (["~no-such-user"], "no such directory"),
        (["~a\0"], "NUL character"),
        (["home:ro"], "contains your home directory"),
        (["data:/usr/data"], "overlaps"),
        (["data:/"], "overlaps"),
        (["data:/a", "out:/a/b"], "overlaps"),
        (["data:/a", "data:/b:ro"], "both read-only and writable"),
        (["work/link"], "symlink that sandboxed code can modify"),
    ],
    ids=repr,
)
def test_invalid_directories_are_rejected(dirs: list[str], message: str, tmp_path: Path) -> None:
    host("mkdir home; ln -s ../data work/link")
    with pytest.raises(ConfigError, match=message):
        start("true", dirs=dirs, env={"HOME": str(tmp_path / "home")})


@pytest.mark.parametrize("option", ["dirs", "allow_hosts"])
def test_options_require_the_sandbox(option: str) -> None:
    with pytest.raises(ConfigError, match=f"{option} requires confine=True"):
        maxwell.run(["true"], **{option: ["data"]})


def test_virtual_environment_is_writable_only_on_request() -> None:
    host("mkdir -p work/v/bin work/v/lib; cd work/v; touch pyvenv.cfg; ln -s /bin/sh bin/sh")
    host("ln -s ../../data work/v/include")
    start("test ! -w v/lib; test ! -e v/include/file", shell="v/bin/sh")
    start("test -w v/lib; test ! -e v/include/file", shell="v/bin/sh", dirs=["work/v"])


def test_program_on_path_is_mounted_without_its_directory(tmp_path: Path) -> None:
    shutil.copy("/bin/sh", "data/tool")
    env = {"PATH": f"{tmp_path}/data:{os.defpath}"}
    assert start("ls ../data", shell="tool", env=env) == ["tool"]


@pytest.mark.parametrize("cwd", ["repo/sub", "a trée", "a trée/sub"])
def test_git_reads_the_repository(confined, cwd: str, repository: Path) -> None:
    script = (
        "touch new; git status -s .; git log --format=%s; git remote get-url origin; "
        f"test ! -w {repository}/.git; test ! -w .git; test ! -e {repository}/untracked"
    )
    assert confined(script, cwd) == ["?? new", "first", "https://example.invalid/r"]


@pytest.mark.parametrize(
    ("cwd", "dirs"), [("repo", []), ("repo/sub", []), ("a trée", []), ("work", ["repo"])]
)
def test_repository_shows_no_credentials(confined, cwd: str, dirs, repository: Path) -> None:
    host(
        f"git init -q lib; {GIT} -C lib commit -q --allow-empty -m first; cd repo; "
        f"{GIT} submodule -q add $PWD/../lib deep/lib; "
        "git -C deep/lib remote set-url origin https://made-up@example.invalid/lib; "
        "git config http.https://example.invalid/.extraheader 'AUTHORIZATION: basic made-up'; "
        "git config credential.helper '!f() { echo password=made-up; }; f'; "
        "git config github.token made-up; git config extensions.worktreeConfig true; "
        "git -C ../a*e config --worktree url.https://made-up@example.invalid/.insteadOf a:; "
        f"GIT_REFLOG_ACTION='pull https://u:made-up@example.invalid/r' {GIT} commit -qm second"
    )
    script = (
        f"grep -rlE 'made-up|user:token' {repository}/.git || true; cd {repository}/.git; "
        "git reflog -1 --format=%gs; git remote get-url origin"
    )
    expected = ["pull https://example.invalid/r: second", "https://example.invalid/r"]
    assert confined(script, cwd, dirs=dirs) == expected


@pytest.mark.usefixtures("repository")
def test_git_changes_the_settings_of_a_requested_repository(confined) -> None:
    script = "git config a.b c; git remote get-url origin"
    assert confined(script, "repo", dirs=["repo/.git"]) == ["https://user:token@example.invalid/r"]


@pytest.mark.usefixtures("repository")
def test_git_reads_a_submodule(confined) -> None:
    host(f"cd work; git init -q; {GIT} submodule -q add ../repo module")
    assert confined("git status -s; git log --format=%s", "work/module") == ["first"]


@pytest.mark.usefixtures("repository")
def test_git_commits_if_the_repository_is_requested(confined) -> None:
    script = f"touch new; git add new; {GIT} commit -qm second; git log --format=%s"
    assert confined(script, "a trée", dirs=["repo/.git"]) == ["second", "first"]


@pytest.mark.usefixtures("repository")
@pytest.mark.parametrize(
    "script",
    [
        "echo gitdir: ../data > .git",
        "echo gitdir: ../repo/.git > .git",
        "cp ../a*/.git .git",
        "ln -s ../a*/.git .git",
        "ln -s ../repo/.git .git",
        "mkfifo .git",
        (
            "git init -q --bare r; echo gitdir: r/worktrees/w > .git; mkdir -p r/worktrees/w; "
            "echo $PWD/.git > r/worktrees/w/gitdir; echo $PWD/../repo/.git >r/worktrees/w/commondir"
        ),
    ],
)
def test_forged_git_file_exposes_nothing(confined, script: str) -> None:
    host(f"cd work; {script}")
    assert confined("ls ..") == ["work"]


def test_repository_at_the_home_directory_is_hidden(confined, repository: Path) -> None:
    assert confined("ls -A ..", "repo/sub", env={"HOME": str(repository)}) == ["sub"]


@pytest.mark.usefixtures("repository")
def test_fuzzed_git_files_are_ignored(tmp_path: Path) -> None:
    rng = random.Random(0)
    parts = [b"../repo/.git/", b"worktrees/", b"./", b"\0", b"\n", b"\xff", b"x" * 300, b": "]
    for _ in range(300):
        Path("work/.git").write_bytes(b"gitdir: " + b"".join(rng.choices(parts, k=3)))
        assert find_repository(tmp_path / "work") is None


def test_options_missing_from_bubblewrap_0_6_are_omitted(
    confined, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    skip_without_sandbox()
    Path("out/bwrap").write_text(
        "#!/bin/sh\nfor a; do case $a in --size|--disable-userns)\n"
        'echo "bwrap: Unknown option $a" >&2; exit 1; esac; done\n'
        f'exec {shutil.which("bwrap")} "$@"\n'
    )
    Path("out/bwrap").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "out"), prepend=":")
    confined("touch /tmp/file ~/file")


def test_user_site_packages_stay_importable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    account = SimpleNamespace(pw_dir=str(tmp_path / "data"))
    monkeypatch.setattr("pwd.getpwuid", lambda _: account)
    python = f"python3.{sys.version_info.minor}"
    packages = f"data/.local/lib/{python}/site-packages"
    host(f"mkdir -p {packages}; echo 'print(1)' > {packages}/installed.py")
    assert start(f"{sys.base_exec_prefix}/bin/{python} -m installed") == ["1"]


def test_symlink_loop_does_not_hang_the_launch() -> None:
    host("ln -s .git work/.git; ln -s loop loop")
    assert start("echo started") == ["started"]
    with pytest.raises(ConfigError, match="no such directory"):
        start("true", dirs=["loop"])


def test_symlink_in_a_nested_environment_exposes_nothing(tmp_path: Path) -> None:
    host(
        "mkdir -p work/v/bin/inner/bin; cd work/v/bin; touch ../pyvenv.cfg inner/pyvenv.cfg; "
        f"ln -s inner/bin/sh sh; ln -s /bin/sh inner/bin/sh; ln -s {tmp_path}/data inner/lib"
    )
    assert start("ls ..", shell="v/bin/sh") == ["work"]


def test_symlink_in_an_environment_cannot_select_a_host_program(tmp_path: Path) -> None:
    shutil.copy("/bin/sh", "data/tool")
    host(f"mkdir -p work/v/bin; cd work/v; touch pyvenv.cfg; ln -s {tmp_path}/data/tool bin")
    with pytest.raises(ConfigError, match="program is outside the sandbox"):
        start("true", shell="tool", env={"PATH": f"{tmp_path}/work/v/bin:{os.defpath}"})


@pytest.mark.parametrize("exists", [True, False])
def test_module_cache_is_read_only(
    confined, exists: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = tmp_path / "out/maxwell"
    if exists:
        cache.mkdir()
    monkeypatch.setenv("MAXWELL_CACHE_DIR", str(cache))
    confined(f"touch ../out/file; test -d {cache}; test ! -w {cache}", dirs=["out"])


def test_price_list_is_read_only(confined, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = tmp_path / "out/data"
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(data))
    confined(f"test -w {data}; test -d {data}/prices; test ! -w {data}/prices", dirs=["out"])
