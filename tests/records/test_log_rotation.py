"""Logs rotate, keep the newest output and stay readable while they rotate."""

from __future__ import annotations

import random
import re
from contextlib import closing

import pytest

from maxwell.records.api.log_reader import LogFormat, LogReader
from maxwell.records.log_files import NOTE, STDERR, STDOUT, FrameDecoder, LogWriter, frame, log_path

FORMATS = [LogFormat(stream, text) for stream in (None, STDERR) for text in (False, True)]


def read_all(directory, log_format=FORMATS[0], start=0):
    with closing(LogReader(log_path(directory, 1), log_format, start)) as reader:
        return b"".join(iter(reader.read, None))


@pytest.mark.parametrize("seed", range(10))
def test_follower_receives_or_is_told_about_every_byte(tmp_path, seed):
    rng, writer = random.Random(seed), LogWriter(tmp_path, bytes_max=400)
    written = received = b""
    with closing(LogReader(log_path(tmp_path, 1), LogFormat())) as reader:
        for _ in range(300):
            data = rng.randbytes(rng.randrange(50))
            writer.write(1, STDOUT, data)
            written += frame(STDOUT, data)
            if rng.random() < seed / 10:
                received += reader.read() or b""
        received += b"".join(iter(reader.read, None))
    offset = 0
    for stream, data in FrameDecoder().feed(received):
        if stream == NOTE:
            offset += int(re.findall(rb"skipped (\d+) bytes", data)[0])
        else:
            assert written.startswith(frame(stream, data), offset)
            offset += len(frame(stream, data))
    assert offset == len(written)
    assert received.endswith(written[-200:])
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 650


@pytest.mark.parametrize("log_format", FORMATS)
def test_offsets_are_stable_across_rotation(tmp_path, log_format):
    writer, expected = LogWriter(tmp_path, bytes_max=100), b""
    for number in range(100):
        part, start = (STDOUT + number % 2, b"%d\n" % number), len(expected)
        writer.write(1, *part)
        expected += log_format.encode(*part)
        assert read_all(tmp_path, log_format, start) == expected[start:]


def test_log_without_a_position_header_is_readable(tmp_path):
    released = b"\x01\x00\x00\x00\x03out\x02\x00\x00\x00\x03err"
    log_path(tmp_path, 1).write_bytes(released)
    assert read_all(tmp_path) == released


def test_corrupt_segments_do_not_raise(tmp_path):
    rng = random.Random(0)
    for _ in range(200):
        for name in ("1.log", "1.log.1"):
            (tmp_path / name).write_bytes(b"\xff" + rng.randbytes(rng.randrange(100)))
        read_all(tmp_path, rng.choice(FORMATS))


def test_retention_counts_and_deletes_both_segments_after_a_restart(tmp_path):
    writer = LogWriter(tmp_path, bytes_max=20_000)
    for _ in range(4):
        writer.write(1, STDOUT, b"x" * 10_000)
    assert len(list(tmp_path.iterdir())) == 2
    writer = LogWriter(tmp_path)
    assert [pid for pid, _ in writer.files()] == [1]
    assert writer.disk_bytes(1) == sum(path.stat().st_size for path in tmp_path.iterdir())
    writer.delete(1)
    assert not list(tmp_path.iterdir())
