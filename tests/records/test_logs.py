"""Tests log integrity on a full disk simulated with `RLIMIT_FSIZE`."""

from __future__ import annotations

import resource
from pathlib import Path

from maxwell.records.log_files import NOTE, STDERR, STDOUT, FrameDecoder, LogWriter, log_path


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
