"""Tests log retention, and log integrity on a full disk simulated with `RLIMIT_FSIZE`."""

from __future__ import annotations

import os
import resource
from pathlib import Path

from maxwell.api.log_files import NOTE, STDERR, STDOUT, FrameDecoder, LogWriter, log_path
from maxwell.records.segments import RetentionPolicy


def test_log_stays_readable_after_full_disk(tmp_path: Path) -> None:
    logs = LogWriter(tmp_path)
    assert logs.write(1, STDOUT, b"before") is not None
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (20, limits[1]))
    try:
        lost = [logs.write(1, STDOUT, b"0123456789" * 10) for _ in range(2)]
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert lost == [None, None]
    size = logs.write(1, STDERR, b"after")
    data = log_path(tmp_path, 1).read_bytes()
    assert size == len(data)
    before, note, after = FrameDecoder().feed(data)
    assert (before, after) == ((STDOUT, b"before"), (STDERR, b"after"))
    assert note[0] == NOTE
    assert note[1].startswith(b"failed to write process output to the log: ")


def test_logs_survive_restart_and_expire_oldest_first(tmp_path: Path) -> None:
    clock = [1_000_000_000.0]
    keep = RetentionPolicy(total_bytes=40_000, age_ns=100 * 10**9)

    def there() -> list[int]:
        return sorted(int(path.stem) for path in tmp_path.glob("*.log"))

    for start in (1, 11, 21):
        logs = LogWriter(tmp_path, keep, now=lambda: clock[0])
        for pid in range(start, start + 10):
            clock[0] += 1
            logs.write(pid, STDOUT, b"x" * 9_000)
            os.utime(log_path(tmp_path, pid), (clock[0], clock[0]))
            logs.end(pid)
            logs.forget(pid)
        assert there() == list(range(start + 6, start + 10))
    logs.write(31, STDOUT, b"lives")
    clock[0] += 1_000
    logs.write(32, STDOUT, b"ends")
    logs.end(32)
    assert there() == [31, 32]
    assert not logs._lengths.keys() - {31, 32}
