"""Receives the journal of a workload in a VM, which cannot write to the host's files as it runs.

The guest's clock also counts the time for which the VM was frozen. Each entry therefore gets the
CPU time that the host's kernel has accounted to the VM's runner and monitor.
"""

from __future__ import annotations

import json
import os
import threading
import time
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer

from support.program import children_of


class JournalServer(ThreadingTCPServer):
    """Appends each line that a workload sends to the journal of the job in `root` that it names."""

    daemon_threads = True

    def __init__(self, root: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.root = root
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.lock = threading.Lock()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class _Handler(StreamRequestHandler):
    server: JournalServer

    def handle(self) -> None:
        with suppress(OSError):
            for line in self.rfile:
                if line.endswith(b"\n"):
                    self.wfile.write(f"{json.dumps(self._append(json.loads(line)))}\n".encode())

    def _append(self, entry: dict) -> dict:
        directory = self.server.root / entry.pop("job")
        entry |= {"cpu_ns": _tree_cpu_ns(self._runner), "runner": self._runner}
        if entry["event"] == "start":
            entry["host_cwd"] = os.readlink(f"/proc/{self._runner}/cwd")
        with self.server.lock, directory.with_suffix(".jsonl").open("a+") as journal:
            if entry["event"] == "start":
                journal.seek(0)
                entry["attempt"] = journal.read().count('"event": "start"')
            if entry["event"] != "poll":
                journal.write(f"{json.dumps(entry)}\n")
        is_resumed = directory.with_suffix(".resume").exists()
        return {"attempt": entry["attempt"], "cpu_ns": entry["cpu_ns"], "is_resumed": is_resumed}

    @cached_property
    def _runner(self) -> int:
        """The process at the other end of the connection: the runner relays the guest's sockets."""
        ports = [
            f"{address[1]:04X}" for address in (self.client_address, self.server.server_address)
        ]
        rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
        sockets = {f"socket:[{row[9]}]" for row in rows if [row[1][-4:], row[2][-4:]] == ports}
        pending = [os.getpid()]
        for pid in pending:
            pending += children_of(pid)
            for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
                with suppress(OSError):
                    if os.readlink(descriptor) in sockets:
                        return pid
        raise ConnectionError("the runner has exited")


def _tree_cpu_ns(pid: int) -> int:
    """Returns the CPU time of a process and its descendants, including those that have exited."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    reaped_ns = sum(map(int, fields[13:15])) * 1_000_000_000 // os.sysconf("SC_CLK_TCK")
    # See clock_getcpuclockid(3).
    own_ns = time.clock_gettime_ns((~pid << 3) | 2)
    return own_ns + reaped_ns + sum(map(_tree_cpu_ns, children_of(pid)))
