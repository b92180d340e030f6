"""Runs test code as an unprivileged user. Requires root."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
import traceback
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from maxwell.runtimes.command import fork_client, handle

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

NOBODY = 65_534


def as_nobody(
    work: Callable[[], object],
    group: Path | None = None,
    before: Callable[[], object] | None = None,
) -> Any:
    """Runs a function as the `nobody` user in a child process and returns its result.

    Args:
        work: returns a JSON-serializable value.
        group: a cgroup to join first.
        before: called before privileges are dropped.
    """
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)  # The checkout may be private.
        supervisor = shutil.copy(handle.SUPERVISOR_PATH, directory)
        with (
            patch.object(handle, "SUPERVISOR_PATH", supervisor),
            patch.object(fork_client, "SUPERVISOR_PATH", supervisor),
        ):
            return _run_in_child(work, group, before)


def _run_in_child(
    work: Callable[[], object], group: Path | None, before: Callable[[], object] | None
) -> Any:
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        text = ""
        try:
            if group is not None:
                (group / "cgroup.procs").write_text("0")
            if before is not None:
                before()
            os.setgroups([])
            os.setresgid(NOBODY, NOBODY, NOBODY)
            os.setresuid(NOBODY, NOBODY, NOBODY)
            text = json.dumps(work())
        except BaseException:
            text = json.dumps(traceback.format_exc())
        finally:
            os.write(write, text.encode())
            os._exit(0)
    os.close(write)
    output = b""
    while chunk := os.read(read, 65_536):
        output += chunk
    os.close(read)
    os.waitpid(child, 0)
    return json.loads(output)
