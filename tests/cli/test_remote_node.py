"""Tests remote CLI access over TLS: files are uploaded, directories rejected."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from maxwell.node.http.bind_address import BindAddress
from maxwell.node.http.listeners import Listeners
from maxwell.node.rpc import messages
from maxwell.node.storage.uploads import UploadStore
from maxwell.records.api.state_dir import read_connection_info
from support.cli.invocation import Maxwell
from support.guests import SLEEP_FOREVER, wasm, write
from support.guests import program as guest
from support.node.fake_engine import TOKEN, ApiFixture, serving
from support.program import HANG_S, assert_refused, await_true, started
from support.program import maxwell as program

SHOW: Final = """
(module
  (import "wasi_snapshot_preview1" "path_open" (func $open
    (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 0) "x.txt")
  (func (export "_start")
    (if (call $open (i32.const 3) (i32.const 0) (i32.const 0) (i32.const 5) (i32.const 0)
          (i64.const 2) (i64.const 2) (i32.const 0) (i32.const 40)) (then unreachable))
    (i32.store (i32.const 16) (i32.const 100))
    (i32.store (i32.const 20) (i32.const 1000))
    (drop (call $read (i32.load (i32.const 40)) (i32.const 16) (i32.const 1) (i32.const 32)))
    (i32.store (i32.const 20) (i32.load (i32.const 32)))
    (drop (call $write (i32.const 1) (i32.const 16) (i32.const 1) (i32.const 32)))))
"""
"""A module that prints `x.txt` from its first preopened directory."""


@pytest.fixture(scope="module")
def remote_daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ApiFixture, str]]:
    listeners = Listeners(None, BindAddress("127.0.0.1", 0))
    with serving(tmp_path_factory.mktemp("node"), listeners) as served:
        address = listeners.address(TOKEN)
        assert address is not None
        yield served, address._replace(port=served.port).full_url


@pytest.fixture
def node(
    remote_daemon: tuple[ApiFixture, str], maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch
) -> Iterator[ApiFixture]:
    served, address = remote_daemon
    monkeypatch.setenv("MAXWELL_NODE", address)
    yield served
    served.reset()


def last_submission(node: ApiFixture) -> messages.Submit:
    found = [request for request in node.engine.requests if isinstance(request, messages.Submit)]
    return found[-1]


def uploads(node: ApiFixture) -> set[str]:
    return set(os.listdir(node.path.parent / "uploads"))


def test_a_module_and_its_input_are_sent_once(
    node: ApiFixture, maxwell: Maxwell, here: Path
) -> None:
    (here / "agent.wasm").write_bytes(b"\0asm")
    (here / "data.txt").write_text("1 2 3")
    line = ("submit", "agent.wasm", "--input", "data.txt", "--funds", "5J", "--", "-v")
    assert maxwell(*line).out == "agent\n"
    (config,) = last_submission(node).processes
    assert config.args == ("-v",)
    assert Path(config.module).read_bytes() == b"\0asm"
    assert config.stdin is not None
    assert config.stdin.read_text() == "1 2 3"
    before = {path: path.stat().st_mtime_ns for path in (Path(config.module), config.stdin)}
    assert maxwell("submit", "agent.wasm", "--name", "again").out == "again\n"
    assert {path: path.stat().st_mtime_ns for path in before} == before


def test_input_files_are_mounted_at_requested_paths(
    node: ApiFixture, maxwell: Maxwell, here: Path
) -> None:
    (here / "a.wasm").write_bytes(b"\0asm")
    for name in "xyz":
        (here / name).write_text(name)
    files = [word for path in ("x:/in/1", "y:/in/2", "z:/3") for word in ("--input", path)]
    assert maxwell("submit", "a.wasm", *files).code == 0
    (config,) = last_submission(node).processes
    found = {
        f"{entry.guest}/{file.name}": file.read_text()
        for entry in config.dirs
        for file in entry.host.iterdir()
    }
    assert found == {"/in/1": "x", "/in/2": "y", "//3": "z"}
    assert all(entry.read_only for entry in config.dirs)
    assert len(UploadStore(node.path.parent / "uploads").digests_of([config])) == 3
    for line, words in (
        (("--input", "x:/in/"), "absolute paths that end in a file name"),
        (("--input", "x:/in/.."), "absolute paths that end in a file name"),
        (("--input", "x:/a", "--input", "y:/a"), "duplicate guest path /a"),
        (("--input", "x", "--input", "y"), "only one file can be standard input"),
        (("--input", "none:/a"), "no such file"),
    ):
        assert words in maxwell("submit", "a.wasm", *line).err


def test_subcommands_work_remotely(node: ApiFixture, maxwell: Maxwell) -> None:
    node.engine.add("a")
    node.engine.write("a", b"hello\n")
    assert maxwell("ps", "-q").out == "a\n"
    assert maxwell("fund", "a", "2J").code == 0
    assert maxwell("bid", "a", "2").code == 0
    assert "lives" in maxwell("why", "a").out
    assert maxwell("account", "ls").code == 0
    assert maxwell("kill", "a").code == 0
    assert maxwell("logs", "-f", "a").out == "hello\n"
    assert maxwell("wait", "a").code == 137


def test_fleet_file_modules_are_uploaded(node: ApiFixture, maxwell: Maxwell, here: Path) -> None:
    (here / "bin").mkdir()
    (here / "bin/a.wasm").write_bytes(b"\0asm2")
    (here / "in.txt").write_text("in")
    fleet = here / "fleet.toml"
    fleet.write_text(
        '[[process]]\nname = "a"\nmodule = "bin/a.wasm"\nstdin = "in.txt"\n'
        '[[process]]\nname = "b"\nmodule = "samples:hello.wasm"\n'
    )
    assert maxwell("submit", "fleet.toml").out == "a\nb\n"
    one, other = last_submission(node).processes
    assert Path(one.module).read_bytes() == b"\0asm2"
    assert other.module == "samples:hello.wasm"
    fleet.write_text('[[process]]\nname = "a"\nmodule = "bin/a.wasm"\ndirs = {"/d" = "bin"}\n')
    refused = maxwell("submit", "fleet.toml")
    assert "fleet.toml: process 'a': dirs: cannot mount the local directory 'bin'" in refused.err
    fleet.write_text('[[process]]\nname = "a"\nmodul = "bin/a.wasm"\n')
    assert "fleet.toml:3" in maxwell("submit", "fleet.toml").err


def test_local_directories_and_missing_files_are_rejected(
    node: ApiFixture, maxwell: Maxwell, here: Path
) -> None:
    (here / "a.wasm").write_bytes(b"\0asm")
    (here / "a.py").write_text("")
    before = uploads(node) if (node.path.parent / "uploads").exists() else set()
    for line, words in (
        (("a.wasm", "--dir", "data:/data"), "--dir: cannot mount the local directory 'data:/data'"),
        (("--", "make", "test"), "requires an absolute working directory"),
        (("--workdir", "here", "--", "make"), "requires an absolute working directory"),
        (("a.py",), "cannot run local script a.py"),
        (("none.wasm",), "no such module"),
        (("a.wasm", "--input", "none.txt"), "no such file"),
    ):
        result = maxwell("submit", *line)
        assert result.code != 0
        assert words in result.err, result.err
        assert "hint: " in result.err
    assert not node.engine.requests
    after = uploads(node) if (node.path.parent / "uploads").exists() else set()
    assert after == before


@pytest.mark.parametrize("line", ["--wait -- true", "a.py", "a.wasm --dir data:/data"])
def test_grant_holder_is_not_advised_to_use_forbidden_options(
    node: ApiFixture, maxwell: Maxwell, here: Path, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    (here / "a.wasm").write_bytes(b"\0asm")
    (here / "a.py").write_text("")
    monkeypatch.setenv("MAXWELL_GRANT", "g" * 1_000)
    result = maxwell("submit", *line.split())
    assert "MX2023" in result.err
    assert "ask the node's owner" in " ".join(result.err.split())
    assert "--workdir" not in result.err
    assert not node.engine.requests


def test_remote_command_uses_daemon_directory_and_environment(
    node: ApiFixture, maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MINE", "1")
    monkeypatch.setenv("WANTED", "2")
    line = ("--workdir", "/tmp", "--env", "WANTED", "--env", "X=3", "--", "no-such-program", "-x")
    assert maxwell("submit", *line).out == "no-such-program\n"
    (config,) = last_submission(node).processes
    assert (config.command, str(config.folder)) == (("no-such-program", "-x"), "/tmp")
    assert dict(config.env) == {"WANTED": "2", "X": "3"}
    assert not config.env_only


def agent_is_running(directory: Path, env: dict[str, str]) -> bool:
    return b"agent.wasm" in program("ps", cwd=directory, env=env).out


@pytest.mark.slow
@pytest.mark.native
def test_daemon_keeps_credentials_and_uploads_across_restart(tmp_path: Path) -> None:
    state = tmp_path / "node"
    (tmp_path / "data.txt").write_text("3 1 2\n")
    write(tmp_path, "show", wasm(SHOW))
    addresses: set[str] = set()
    address_pattern, log = re.compile(r"MAXWELL_NODE='(.*)'"), tmp_path / "stderr"
    for number in range(2):
        options = ("--state", str(state), "--no-web-ui", "--cells", "1", "--http", "127.0.0.1:0")
        with started("up", *options, cwd=tmp_path) as up:
            await_true("a node", lambda: read_connection_info(state), while_runs=up)
            await_true(
                "its address", lambda: address_pattern.search(log.read_text()), while_runs=up
            )
            found = address_pattern.search(log.read_text())
            assert found is not None
            addresses.add(re.sub(r":\d+/", "/", found[1]))
            env = {"MAXWELL_NODE": found[1]}
            hello = ("submit", "--wait", "--name", f"hello-{number}", "samples:hello.wasm")
            result = program(*hello, cwd=tmp_path, env=env)
            assert (result.code, result.out) == (0, b"hello, world\n"), result.err
            input_options = ("--input", "data.txt:/in/x.txt")
            result = program("submit", "--wait", "show.wasm", *input_options, cwd=tmp_path, env=env)
            assert (result.code, result.out) == (0, b"3 1 2\n"), result.err
            remote_options = ("--workdir", str(tmp_path), "--input", "data.txt")
            result = program(
                "submit", "--wait", *remote_options, "--", "cat", cwd=tmp_path, env=env
            )
            assert (result.code, result.out) == (0, b"3 1 2\n"), result.err
            truncated = {"MAXWELL_NODE": found[1][:-9]}
            assert_refused(
                program("ps", cwd=tmp_path, env=truncated), 2, "invalid certificate fingerprint"
            )
            if number == 0:
                # An uploaded module must still be available after the daemon restarts.
                spin = write(tmp_path, "agent", guest(SLEEP_FOREVER))
                result = program("submit", spin, "--restart", "lost", cwd=tmp_path, env=env)
                assert (result.code, result.out) == (0, b"agent\n"), result.err
                Path(spin).unlink()
                up.kill()
                up.wait(HANG_S)
            else:
                await_true(
                    "the agent to restart", partial(agent_is_running, tmp_path, env), while_runs=up
                )
                up.send_signal(signal.SIGTERM)
                assert up.wait(HANG_S) == 0
    assert len(addresses) == 1
