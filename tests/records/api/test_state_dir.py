"""Tests state directory setup and cleanup, which must leave unrelated files untouched."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from maxwell.errors import ConfigError
from maxwell.records.api.state_dir import ConnectionInfo, StateDirectory, read_connection_info
from maxwell.records.log_files import STDOUT, LogWriter


def test_shared_directory_with_unrelated_files_is_rejected(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "mine.txt").write_text("kept")
    (tmp_path / "notes.txt").write_text("kept")
    with pytest.raises(ConfigError, match=r"contains unrelated files: .*notes\.txt"):
        StateDirectory(tmp_path)
    assert tmp_path.stat().st_mode & 0o777 == 0o755
    assert sorted(path.name for path in tmp_path.iterdir()) == ["logs", "notes.txt"]
    assert (tmp_path / "logs" / "mine.txt").read_text() == "kept"


def test_private_directory_may_contain_unrelated_files(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    (tmp_path / "up.log").touch()
    StateDirectory(tmp_path).close()


def test_close_does_not_affect_recreated_directory(tmp_path: Path) -> None:
    first = StateDirectory(tmp_path / "node")
    shutil.rmtree(first.path)
    second = StateDirectory(tmp_path / "node")
    second.write_connection_info(ConnectionInfo(pid=2, url="", token=""))
    first.close()
    card = read_connection_info(second.path)
    assert card is not None
    assert card.pid == 2
    second.close()
    assert read_connection_info(second.path) is None


def test_existing_state_directory_is_reused(tmp_path: Path) -> None:
    folder = StateDirectory(tmp_path / "node")
    LogWriter(folder.logs).write(1, STDOUT, b"old")
    folder.close()
    folder = StateDirectory(tmp_path / "node")
    (folder.logs / "mine.txt").write_text("kept")
    LogWriter(folder.logs)
    assert {path.name for path in folder.logs.iterdir()} == {"1.log", "mine.txt"}
    folder.close()


def test_full_disk_error_names_the_directory(tmp_path: Path) -> None:
    folder = StateDirectory(tmp_path / "node")
    (folder.path / "node.json.new").symlink_to("/dev/full")
    with pytest.raises(ConfigError, match=r"node: No space left on device"):
        folder.write_connection_info(ConnectionInfo(pid=1, url="", token=""))
    folder.close()
