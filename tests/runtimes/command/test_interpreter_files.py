"""Interpreter discovery runs in the engine and reads files that sandboxed code can replace."""

import os

import pytest

from maxwell.runtimes.command.confine import interpreter


@pytest.fixture
def fifo(tmp_path):
    os.mkfifo(tmp_path / "fifo")
    return tmp_path / "fifo"


def test_fifo_as_version_file_is_ignored(fifo):
    assert interpreter._read_version_file(fifo) == []


def test_fifo_as_program_has_no_interpreter(fifo):
    assert interpreter._interpreter(fifo, {}, fifo.parent) is None


def test_fifo_as_venv_configuration_is_ignored(fifo):
    assert interpreter._base_interpreter_dir(fifo) == fifo.parent
