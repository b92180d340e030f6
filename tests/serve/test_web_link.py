"""A process configuration with directories and stdin passes over the RPC channel intact."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from maxwell.config import parse_fleet
from maxwell.serve.link import Link
from maxwell.serve.verbs import Question, Said, Submit


@pytest.mark.parametrize("stdin", ["input.txt", b"a\xff"])
def test_a_process_crosses_the_link_whole(tmp_path: Path, stdin: str | bytes) -> None:
    (tmp_path / "input.txt").write_text("line\n")
    keys = {"name": "a", "module": "a.wasm", "stdin": stdin, "dirs": {"/work": str(tmp_path)}}
    submit = Submit("id", parse_fleet({"process": [keys]}, tmp_path).processes)
    ours, theirs = socket.socketpair()
    child, engine = Link(ours, Said), Link(theirs, Question)
    child.put(Question(1, submit))
    child.flush()
    assert engine.read() == [Question(1, submit)]
    child.close()
    assert engine.read() == []
    assert not engine.is_open
    engine.close()
