"""Runs test code as an unprivileged user. Requires root."""

from __future__ import annotations

import json
import os
import traceback
from typing import TYPE_CHECKING, Any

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
