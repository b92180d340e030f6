"""Helpers for fleets that pay for the replies of tiny transformers."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.guests import REPOSITORY
from support.tiny_transformers import write_checkpoint

AGENTS = REPOSITORY / "examples/replies"
MODEL = {"name": "tiny", "source": "tiny"}
SPONSOR = {"name": "library", "escrow": "100 kJ"}


@contextmanager
def tiny_models(directory: Path) -> Iterator[Path]:
    """Writes the checkpoints `tiny` and `cheap` and a prompt file, and selects an empty store."""
    write_checkpoint(directory / "tiny", "llama")
    write_checkpoint(directory / "cheap", "llama", num_hidden_layers=1)
    (directory / "prompts.txt").write_bytes(b"\xef\xbb\xbfHi\r\n\r\nGood day\r\n")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MAXWELL_DATA_DIR", str(directory / "data"))
        yield directory


def reply_reward(name: str = "answer", **keys: object) -> dict[str, object]:
    """Returns a `[[reward]]` table. A value of None removes a key."""
    table = {"sponsor": "library", "name": name, "resolver": "proof", "model": "tiny"}
    table |= {"prompts": "prompts.txt", "max_tokens": 4, "chat": False, "pays": "1 J", **keys}
    return {key: value for key, value in table.items() if value is not None}


def agent(name: str, *arguments: object, rewards=("answer",), **keys: object) -> dict[str, object]:
    """Returns the `[[process]]` table of a Python agent."""
    command = [sys.executable, *map(str, arguments)]
    return {"name": name, "command": command, "rewards": list(rewards), "funds": "5 kJ", **keys}
