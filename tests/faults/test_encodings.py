"""Tests the CLI with non-UTF-8 terminals, arguments and paths."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from support.file_guest import file_guest
from support.guests import REPOSITORY, write
from support.program import CODE, HANG_S, assert_no_traceback, environment

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.slow

STREAMER = str(REPOSITORY / "build/guests/streamer.wasm")
NON_UTF8_NAME = os.fsdecode(b"caf\xe9")
FLEET = '[node]\ndeterministic = true\n[[process]]\nname = "p"\nmodule = "samples:hello.wasm"\n'


def maxwell(*arguments: str, cwd: Path, encoding: str = "latin-1") -> tuple[int, bytes, str]:
    result = subprocess.run(
        [sys.executable, "-c", CODE, *arguments],
        cwd=cwd,
        env=environment({"PYTHONIOENCODING": encoding}),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )
    errors = result.stderr.decode("latin-1")
    assert_no_traceback(errors)
    assert "BUG" not in errors, errors
    return result.returncode, result.stdout, errors


@pytest.mark.native
def test_report_prints_on_latin1_terminal(tmp_path: Path) -> None:
    (tmp_path / "f.toml").write_text(FLEET)
    code, out, _ = maxwell("run", "f.toml", "--out", "r", cwd=tmp_path)
    assert code == 0
    assert b"finished" in out
    code, out, _ = maxwell("why", "p", "--run", "r", "--json", cwd=tmp_path)
    assert code == 0
    assert json.loads(out.decode("utf-8"))["process"] == "p"


@pytest.mark.parametrize(
    "arguments",
    [
        ("run", "samples:hello.wasm", "--", NON_UTF8_NAME),
        ("run", "samples:hello.wasm", "--env", f"A={NON_UTF8_NAME}"),
        ("run", "samples:hello.wasm", "--env", f"{NON_UTF8_NAME}=1"),
        ("run", "samples:hello.wasm", "--name", NON_UTF8_NAME),
        ("run", f"{NON_UTF8_NAME}.toml"),
        ("logs", NON_UTF8_NAME, "--run", "r"),
        ("why", NON_UTF8_NAME, "--run", "r"),
        (NON_UTF8_NAME,),
    ],
)
def test_non_utf8_argument_is_rejected(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    code, out, errors = maxwell(*arguments, cwd=tmp_path, encoding="utf-8")
    assert (code, out) == (2, b"")
    assert "error: " in errors


@pytest.mark.native
@pytest.mark.parametrize("mode", [(), ("--deterministic",)])
def test_non_utf8_directory_names_are_supported(tmp_path: Path, mode: tuple[str, ...]) -> None:
    """Non-UTF-8 names work for a preopen, the files in it and the working directory."""
    directory = tmp_path / NON_UTF8_NAME
    directory.mkdir()
    (directory / "in").write_bytes(b"b\na\n")
    os.mkfifo(directory / NON_UTF8_NAME)
    guest = write(tmp_path, "writer", file_guest(("write", "out", "done")))
    run = ("run", guest, "--dir", f"{directory}:/w", "--out", "run", *mode)
    code, _, errors = maxwell(*run, cwd=directory, encoding="utf-8")
    assert code == 0, errors
    assert (directory / "out").read_bytes() == b"done"
    # The deterministic mode's directory copy skips the FIFO with a warning.
    assert ("(FIFO, socket or device): 'caf\\xe9'" in errors) == bool(mode)
    (directory / "fleet.toml").write_text(
        f'[[process]]\nname = "p"\nmodule = "{STREAMER}"\nargs = ["sorted"]\nstdin = "in"\n'
    )
    code, _, errors = maxwell("run", "fleet.toml", *mode, "--out", "fleet", cwd=directory)
    assert code == 0, errors
    assert (directory / "fleet/output/p.stdout").read_bytes() == b"a\nb\n"
