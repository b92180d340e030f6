"""Tests state directory setup and cleanup, which must leave unrelated files untouched."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from maxwell.errors import ConfigError
from maxwell.serve.logs import STDOUT, Logs
from maxwell.serve.state import Card, StateFolder, read_card


def test_a_folder_with_other_things_is_refused_and_stays_as_it_was(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "mine.txt").write_text("kept")
    (tmp_path / "notes.txt").write_text("kept")
    with pytest.raises(ConfigError, match=r"holds other things: .*notes\.txt"):
        StateFolder(tmp_path)
    assert tmp_path.stat().st_mode & 0o777 == 0o755
    assert sorted(path.name for path in tmp_path.iterdir()) == ["logs", "notes.txt"]
    assert (tmp_path / "logs" / "mine.txt").read_text() == "kept"


def test_a_private_folder_may_hold_other_things(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    (tmp_path / "up.log").touch()
    StateFolder(tmp_path).close()


def test_a_node_whose_folder_was_removed_leaves_the_next_one_alone(tmp_path: Path) -> None:
    first = StateFolder(tmp_path / "node")
    shutil.rmtree(first.path)
    second = StateFolder(tmp_path / "node")
    second.write_card(Card(pid=2, url="", token=""))
    first.close()
    card = read_card(second.path)
    assert card is not None
    assert card.pid == 2
    second.close()
    assert read_card(second.path) is None


def test_a_folder_that_a_node_had_is_taken_again(tmp_path: Path) -> None:
    folder = StateFolder(tmp_path / "node")
    Logs(folder.logs).write(1, STDOUT, b"old")
    folder.close()
    folder = StateFolder(tmp_path / "node")
    (folder.logs / "mine.txt").write_text("kept")
    Logs(folder.logs)
    assert {path.name for path in folder.logs.iterdir()} == {"1.log", "mine.txt"}
    folder.close()


def test_a_full_disk_is_named_with_the_folder(tmp_path: Path) -> None:
    folder = StateFolder(tmp_path / "node")
    (folder.path / "node.json.new").symlink_to("/dev/full")
    with pytest.raises(ConfigError, match=r"node: No space left on device"):
        folder.write_card(Card(pid=1, url="", token=""))
    folder.close()
