"""A packed log reads as its file did, whenever the packing is interrupted."""

import io
import os
import random
from contextlib import suppress
from itertools import count

import pytest

from maxwell.batch.runs.saved_logs import LogCopies, log_name, read_frames
from maxwell.errors import ConfigError
from maxwell.node.storage.judge_input import copy_stdout
from maxwell.records.api.log_reader import LogFormat, LogReader
from maxwell.records.log_files import STDOUT, LogWriter, frame, has_log
from maxwell.records.log_packs import GROUP_SIZE, PACKED_BYTES_MAX, PIDS_PER_PACK
from maxwell.records.run_files import RunFiles

PIDS = range(PIDS_PER_PACK - 150, PIDS_PER_PACK - 150 + GROUP_SIZE)
PID = PIDS[0]


def output(pid):
    return b"output of %d\n" % pid


def finished_logs(run):
    (run / "node").mkdir(parents=True)
    logs = LogWriter(run / "node/logs")
    for pid in PIDS:
        logs.write(pid, STDOUT, output(pid))
        logs.forget(pid)
        logs.finish(pid)
    return logs


def drain(reader):
    return b"".join(iter(reader.read, None))


def saved_frames(run, pid, directory=""):
    with RunFiles(run) as files:
        return list(read_frames(files, log_name(pid, directory), 1 << 20))


def names(run):
    return sorted(os.listdir(run / "node/logs"))


@pytest.fixture
def logs(tmp_path):
    logs = finished_logs(tmp_path)
    logs.pack()
    return logs


def test_every_reader_finds_a_packed_log(logs, tmp_path):
    assert names(tmp_path) == ["0.pack", "1.pack"]
    for pid in PIDS:
        path, copy = logs.path(pid), io.BytesIO()
        copy_stdout(path, copy, logged_bytes=len(output(pid)))
        assert copy.getvalue() == output(pid)
        assert drain(LogReader(path, LogFormat(as_text=True), 3)) == output(pid)[3:]
        assert list(logs.read(pid)) == [frame(STDOUT, output(pid))]
        assert saved_frames(tmp_path, pid) == [(STDOUT, output(pid))]
        assert has_log(path)
        assert logs.disk_bytes(pid)
    assert not has_log(logs.path(1))
    assert not logs.disk_bytes(1)
    assert saved_frames(tmp_path, 1) == []


def test_follower_gets_a_log_once_if_it_is_packed_meanwhile(tmp_path):
    logs = finished_logs(tmp_path)
    reader = LogReader(logs.path(PID), LogFormat(as_text=True))
    assert drain(reader) == output(PID)
    logs.pack()
    assert drain(reader) == b""


def test_packed_log_can_grow_move_and_be_copied(logs):
    logs.write_late(PIDS[0], STDOUT, [b"late"])
    assert list(logs.read(PIDS[0])) == [frame(STDOUT, output(PIDS[0])) + frame(STDOUT, b"late")]
    logs.continue_log(PIDS[1], 1)
    logs.begin_with(2, logs.path(PIDS[2]))
    assert not logs.disk_bytes(PIDS[1])
    for pid, source in ((1, PIDS[1]), (2, PIDS[2]), (PIDS[2], PIDS[2])):
        assert list(logs.read(pid)) == [frame(STDOUT, output(source))]


def test_large_and_rotated_logs_keep_their_files(tmp_path):
    logs = finished_logs(tmp_path)
    logs.write(PIDS[0], STDOUT, bytes(PACKED_BYTES_MAX))
    logs.forget(PIDS[0])
    (tmp_path / f"node/logs/{PIDS[1]}.log.1").touch()
    logs.pack()
    own = [f"{PIDS[0]}.log", f"{PIDS[1]}.log", f"{PIDS[1]}.log.1"]
    assert names(tmp_path) == ["0.pack", "1.pack", *own]


def test_deleted_logs_leave_the_disk(logs, tmp_path):
    for pid in PIDS[:100]:
        logs.delete(pid)
    assert output(PID) not in (tmp_path / "node/logs/0.pack").read_bytes()
    assert [pid for pid in PIDS if saved_frames(tmp_path, pid)] == list(PIDS[100:])
    assert saved_frames(tmp_path, PIDS[100]) == [(STDOUT, output(PIDS[100]))]
    for pid in PIDS[100:]:
        logs.delete(pid)
    assert names(tmp_path) == []


class Killed(BaseException):
    pass


@pytest.mark.parametrize("failure", [Killed, OSError])
@pytest.mark.parametrize("calls", [0, 1, 2, 301, 303, 403, 404, 405, 500])
def test_interrupted_packing_loses_no_log(tmp_path, monkeypatch, failure, calls):
    logs, made = finished_logs(tmp_path), count()

    def failing(function):
        def call(*arguments):
            if next(made) >= calls:
                raise failure
            return function(*arguments)

        return call

    with monkeypatch.context() as patch, suppress(Killed):
        for name in ("ftruncate", "pwrite", "fsync", "unlink"):
            patch.setattr(os, name, failing(getattr(os, name)))
        logs.pack()
    assert len(names(tmp_path)) > 2
    assert all(saved_frames(tmp_path, pid) == [(STDOUT, output(pid))] for pid in PIDS)
    for pid in PIDS:
        logs.finish(pid)
    logs.pack()
    assert names(tmp_path) == ["0.pack", "1.pack"]
    assert all(saved_frames(tmp_path, pid) == [(STDOUT, output(pid))] for pid in PIDS)


@pytest.mark.usefixtures("logs")
def test_crafted_pack_gives_frames_or_a_clear_error(tmp_path):
    draw, path = random.Random(1), tmp_path / "node/logs/1.pack"
    original = path.read_bytes()
    for _ in range(200):
        data = bytearray(original[: draw.choice([len(original), draw.randrange(len(original))])])
        data[draw.randrange(8) : 8] = draw.randbytes(draw.randrange(9))
        path.write_bytes(data)
        with suppress(ConfigError):
            frames = saved_frames(tmp_path, PIDS_PER_PACK)
            assert sum(len(content) for _, content in frames) <= PACKED_BYTES_MAX


def test_copies_are_packed_and_read_back(tmp_path):
    expected = {pid: [(STDOUT, output(pid))] for pid in range(GROUP_SIZE + 1, 0, -1)}
    expected |= {900: [(STDOUT, bytes(PACKED_BYTES_MAX)), (STDOUT, b"end")], 901: []}
    with LogCopies(tmp_path) as copies:
        copies.add(5, "calls", [(STDOUT, b"call")])
        for pid, frames in expected.items():
            copies.add(pid, "", frames)
    assert names(tmp_path) == ["0.pack", "1.log", "900.log", "calls"]
    assert {pid: saved_frames(tmp_path, pid) for pid in expected} == expected
    assert saved_frames(tmp_path, 5, "calls") == [(STDOUT, b"call")]
