"""Which host files a VM receives."""

from __future__ import annotations

import os

import pytest

from maxwell.config.schema import DirConfig
from maxwell.errors import ConfigError, VmError
from maxwell.runtimes.command.confine import env_secret_masking
from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement
from maxwell.runtimes.vm.files import share_tree
from maxwell.runtimes.vm.files.shares import plan_shares
from support.vm_files import base_of, started_transfer, write_tree

KEY = "sk-secret-0123456789abcdef"


def outgoing(shares) -> bytes:
    return base_of(shares)[1] + b"".join(started_transfer(shares).outgoing())


def test_trusted_and_private_directories_are_left_out(tmp_path, monkeypatch):
    names = (".git", "sub/.git", "env", "sub/conda", "cache", "data/prices", "vms", "run")
    write_tree(tmp_path, {f"{name}/file": "top secret" for name in names} | {"main.py": "public"})
    write_tree(tmp_path, {"env/pyvenv.cfg": "", "sub/conda/conda-meta": None})
    monkeypatch.setenv("MAXWELL_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path / "vms"))
    stream = outgoing(plan_shares(tmp_path, (), {}, Confinement(kept=("run",))))
    assert b"public" in stream
    assert b"top secret" not in stream


def test_naming_a_protected_directory_shares_it(tmp_path):
    git = write_tree(tmp_path / ".git", {"HEAD": "ref: main"})
    assert b"ref: main" in outgoing(
        plan_shares(tmp_path, [DirConfig(guest=str(git), host=git)], {})
    )


def test_provider_keys_are_masked(tmp_path):
    line = f"OPENAI_API_KEY={KEY}\nCOLOUR=blue\n"
    write_tree(tmp_path, {"work/sub/.env": line, "work/keys": line, "data/.env": line})
    write_tree(tmp_path, {"given": f"{line}GIVEN=1", "other": f"{line}OTHER=1"})
    (tmp_path / "work/.env").symlink_to("../given")
    (tmp_path / "work/.env.local").symlink_to("../other")
    shares = plan_shares(
        tmp_path / "work",
        [DirConfig(guest="/data", host=tmp_path / "data", read_only=True)],
        {},
        Confinement(env_files=(str(tmp_path / "work/keys"), str(tmp_path / "given"))),
        {"OPENAI_API_KEY": "gateway-key"},
    )
    stream = outgoing(shares)
    assert KEY.encode() not in stream
    assert stream.count(b"OPENAI_API_KEY=gateway-key\nCOLOUR=blue\n") == 4
    assert b"GIVEN" in stream
    assert b"OTHER" not in stream


def test_nothing_outside_the_directory_is_read(tmp_path):
    write_tree(tmp_path, {".env": "top secret", "repo/HEAD": "top secret", "repo/objects": None})
    work = write_tree(tmp_path / "work", {".git": f"gitdir: {tmp_path / 'repo'}"})
    (work / "link").symlink_to(tmp_path / "repo")
    assert b"top secret" not in outgoing(plan_shares(work, (), {}))


@pytest.mark.parametrize("swapped", ["sub/.env", "sub"])
def test_symlink_created_during_masking_is_not_followed(tmp_path, monkeypatch, swapped):
    """Another job of the same batch can write its results back at any time."""
    private = write_tree(tmp_path / "private", {"sub/.env": f"OPENAI_API_KEY={KEY}\nPIN=hunter2"})
    work = write_tree(tmp_path / "work", {"sub/.env": ""})
    read = env_secret_masking.read_regular_file

    def swap_and_read(*arguments, **options):
        (work / swapped).rename(tmp_path / "replaced")
        (work / swapped).symlink_to(private / swapped)
        return read(*arguments, **options)

    monkeypatch.setattr(env_secret_masking, "read_regular_file", swap_and_read)
    (share,) = plan_shares(work, (), {})
    assert not any(b"hunter2" in content for _, content in share.replaced)


def test_home_directory_is_rejected(tmp_path):
    home, work = write_tree(tmp_path / "home", {}), write_tree(tmp_path / "work", {})
    for cwd, dirs in ((home, []), (work, [DirConfig(guest="/data", host=home)])):
        with pytest.raises(ConfigError, match="home directory"):
            plan_shares(cwd, dirs, {"HOME": str(home)})


def test_oversized_directory_is_rejected_without_reading_it(tmp_path):
    (tmp_path / "huge").touch()
    os.truncate(tmp_path / "huge", share_tree.BYTES_MAX + 1)
    with pytest.raises(VmError, match="limit of 16 GiB was reached") as caught:
        plan_shares(tmp_path, (), {})
    assert caught.value.code == "MX2107"
    assert "--exclude /huge" in caught.value.hint


def test_entry_limit_also_applies_to_files_added_after_planning(tmp_path, monkeypatch):
    monkeypatch.setattr(share_tree, "ENTRIES_MAX", 3)
    write_tree(tmp_path, dict.fromkeys(["a", "venv/pyvenv.cfg", "venv/b", "venv/c"], ""))
    shares = plan_shares(tmp_path, (), {})
    write_tree(tmp_path, dict.fromkeys("bcd", ""))
    with pytest.raises(VmError, match="limit of 3 files"):
        outgoing(shares)
