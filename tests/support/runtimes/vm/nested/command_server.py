"""Runs inside the outer guest and executes the host's commands, one at a time.

Requests and replies are JSON lines on the virtio serial port. A request has `argv`, `cwd`,
`environ` and base64 `stdin`. The reply is any number of `output` lines and one `status` line.
"""

import base64
import json
import os
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any, BinaryIO

CGROUP = Path("/sys/fs/cgroup")


def send(port: BinaryIO, **reply: object) -> None:
    port.write(json.dumps(reply).encode() + b"\n")
    port.flush()


def execute(port: BinaryIO, request: dict[str, Any]) -> int:
    # Like a container or a delegated unit, each command starts in its own cgroup below the root.
    cgroup = CGROUP / f"command-{time.monotonic_ns()}"
    cgroup.mkdir()
    enter = ["sh", "-c", f'echo 0 >{cgroup}/cgroup.procs && exec "$@"', "sh"]
    with tempfile.TemporaryFile() as stdin:
        stdin.write(base64.b64decode(request["stdin"]))
        stdin.seek(0)
        with subprocess.Popen(
            [*enter, *request["argv"]],
            cwd=request["cwd"],
            env=request["environ"],
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        ) as process:
            assert process.stdout is not None
            while data := os.read(process.stdout.fileno(), 1 << 16):
                send(port, output=data.decode(errors="replace"))
    return process.returncode


def main() -> None:
    (CGROUP / "cgroup.subtree_control").write_text("+cpu +memory +pids")
    descriptor = os.open(min(Path("/dev").glob("vport*")), os.O_RDWR)
    with open(descriptor, "rb") as requests, open(os.dup(descriptor), "wb") as replies:
        while True:
            if line := requests.readline():
                send(replies, status=execute(replies, json.loads(line)))
            else:
                time.sleep(0.2)  # The port reads as closed while the host is not connected.


if __name__ == "__main__":
    main()
