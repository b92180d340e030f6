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

STREAMER = str(REPOSITORY / "build/guests/streamer.wasm")
WORD = os.fsdecode(b"caf\xe9")
FLEET = '[node]\ndeterministic = true\n[[process]]\nname = "p"\nmodule = "samples:hello.wasm"\n'


def maxwell(*arguments: str, cwd: Path, encoding: str = "latin-1") -> tuple[int, bytes, str]:
    done = subprocess.run(
        [sys.executable, "-c", CODE, *arguments],
        cwd=cwd,
        env=environment({"PYTHONIOENCODING": encoding}),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )
    errors = done.stderr.decode("latin-1")
    assert_no_traceback(errors)
    assert "BUG" not in errors, errors
    return done.returncode, done.stdout, errors


@pytest.mark.native
def test_a_terminal_that_lacks_characters_gets_the_table(tmp_path: Path) -> None:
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
        ("run", "samples:hello.wasm", "--", WORD),
        ("run", "samples:hello.wasm", "--env", f"A={WORD}"),
        ("run", "samples:hello.wasm", "--env", f"{WORD}=1"),
        ("run", "samples:hello.wasm", "--name", WORD),
        ("run", f"{WORD}.toml"),
        ("logs", WORD, "--run", "r"),
        ("why", WORD, "--run", "r"),
        (WORD,),
    ],
)
def test_a_word_in_another_encoding_is_refused_plainly(
    tmp_path: Path, arguments: tuple[str, ...]
) -> None:
    code, out, errors = maxwell(*arguments, cwd=tmp_path, encoding="utf-8")
    assert (code, out) == (2, b"")
    assert "error: " in errors


@pytest.mark.native
@pytest.mark.parametrize("mode", [(), ("--deterministic",)])
def test_folders_whose_names_are_no_text_are_used(tmp_path: Path, mode: tuple[str, ...]) -> None:
    """Non-UTF-8 names work for a preopen, the files in it and the working directory."""
    folder = tmp_path / WORD
    folder.mkdir()
    (folder / "in").write_bytes(b"b\na\n")
    os.mkfifo(folder / WORD)
    guest = write(tmp_path, "writer", file_guest(("write", "out", "done")))
    run = ("run", guest, "--dir", f"{folder}:/w", "--out", "run", *mode)
    code, _, errors = maxwell(*run, cwd=folder, encoding="utf-8")
    assert code == 0, errors
    assert (folder / "out").read_bytes() == b"done"
    # The deterministic mode's directory copy skips the FIFO with a warning.
    assert ("caf\\xe9: not seen by guests" in errors) == bool(mode)
    (folder / "fleet.toml").write_text(
        f'[[process]]\nname = "p"\nmodule = "{STREAMER}"\nargs = ["sorted"]\nstdin = "in"\n'
    )
    code, _, errors = maxwell("run", "fleet.toml", *mode, "--out", "fleet", cwd=folder)
    assert code == 0, errors
    assert (folder / "fleet/output/p.stdout").read_bytes() == b"a\nb\n"
