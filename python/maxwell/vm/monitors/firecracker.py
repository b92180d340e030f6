"""Firecracker, controlled over its HTTP API."""

from __future__ import annotations

import json
import os
import re
import select
import shutil
import socket
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.vm.monitors.base import Monitor
from maxwell.vm.monitors.process import INITRAMFS, KERNEL, ROOT, MonitorProcess
from maxwell.vm.protocol import printable
from maxwell.vm.storage import vm_directory

if TYPE_CHECKING:
    from maxwell.vm.timeout import ActiveTimeout

AGENT_PORT: Final = 52
_SCRATCH: Final = "/vm/scratch"
_SNAPSHOT: Final = "/vm/snapshot"
_FILES: Final = ("state", "memory")
_RETRY_S: Final = 0.02
_REPLY_BYTES_MAX: Final = 64 << 10


class Firecracker(Monitor):
    """Runs a VM in Firecracker, which needs a scratch directory for its sockets and snapshots."""

    def start(self, snapshot: Path | None, timeout: ActiveTimeout) -> None:
        machine = self._machine
        self._scratch = Path(tempfile.mkdtemp(prefix="firecracker-", dir=vm_directory()))
        self._resources.callback(shutil.rmtree, self._scratch, ignore_errors=True)
        self._scratch_fd = os.open(self._scratch, os.O_PATH)
        self._resources.callback(os.close, self._scratch_fd)
        mounts = ["--bind", str(self._scratch), _SCRATCH]
        if snapshot is not None:
            mounts += ["--ro-bind", str(snapshot), _SNAPSHOT]
        arguments = ["--api-sock", f"{_SCRATCH}/api", "--level", "Error"]
        self.process = MonitorProcess(machine, self._sandbox, arguments, mounts=mounts)
        self._resources.callback(self.process.close)
        self._api = self._resources.enter_context(self._connect("api", timeout))
        if snapshot is not None:
            memory = {"backend_type": "File", "backend_path": f"{_SNAPSHOT}/memory"}
            state = f"{_SNAPSHOT}/state"
            self._put("/snapshot/load", timeout, snapshot_path=state, mem_backend=memory)
            self.resume(timeout)
            return
        self._put(
            "/machine-config", timeout, vcpu_count=machine.vcpus, mem_size_mib=machine.memory_mib
        )
        self._put(
            "/boot-source",
            timeout,
            kernel_image_path=KERNEL,
            initrd_path=INITRAMFS,
            boot_args=f"{self._kernel_arguments} reboot=k i8042.noaux i8042.nokbd maxwell_vsock=1",
        )
        self._put(
            "/drives/root",
            timeout,
            drive_id="root",
            path_on_host=ROOT,
            is_root_device=False,
            is_read_only=True,
        )
        self._put("/vsock", timeout, guest_cid=3, uds_path=f"{_SCRATCH}/vsock")
        self._put("/balloon", timeout, amount_mib=0, deflate_on_oom=True, free_page_reporting=True)
        self._put("/actions", timeout, action_type="InstanceStart")

    def connect(self, timeout: ActiveTimeout) -> socket.socket:
        while True:
            channel = self._connect("vsock", timeout)
            try:
                channel.sendall(b"CONNECT %d\n" % AGENT_PORT)
                if self._receive(channel, timeout).startswith(b"OK"):
                    return self._resources.enter_context(socket.socket(fileno=channel.detach()))
            except ConnectionError:
                pass  # The agent is not listening yet.
            finally:
                channel.close()
            self.process.wait_for(timeout, None, _RETRY_S)

    def save(self, directory: Path, timeout: ActiveTimeout) -> None:
        self._call("PATCH", "/vm", timeout, {"state": "Paused"})
        state, memory = (f"{_SCRATCH}/{name}" for name in _FILES)
        try:
            self._put("/snapshot/create", timeout, snapshot_path=state, mem_file_path=memory)
        except VmError as error:
            raise OSError(0, error.message) from error
        for name in _FILES:
            shutil.move(self._scratch / name, directory / name)

    def resume(self, timeout: ActiveTimeout) -> None:
        self._call("PATCH", "/vm", timeout, {"state": "Resumed"})

    def _connect(self, name: str, timeout: ActiveTimeout) -> socket.socket:
        while True:
            connection = socket.socket(socket.AF_UNIX)
            # The directory's own path may be too long for a socket address.
            if connection.connect_ex(f"/proc/self/fd/{self._scratch_fd}/{name}") == 0:
                return connection
            connection.close()
            self.process.wait_for(timeout, None, _RETRY_S)

    def _receive(self, connection: socket.socket, timeout: ActiveTimeout) -> bytes:
        while not self.process.wait_for(timeout, (connection.fileno(), select.POLLIN)):
            pass
        return connection.recv(_REPLY_BYTES_MAX)

    def _put(self, path: str, timeout: ActiveTimeout, **fields: object) -> None:
        self._call("PUT", path, timeout, fields)

    def _call(
        self, method: str, path: str, timeout: ActiveTimeout, fields: dict[str, object]
    ) -> None:
        body = json.dumps(fields)
        try:
            self._api.sendall(
                f"{method} {path} HTTP/1.1\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
            )
            reply = self._receive(self._api, timeout)
        except OSError as error:
            raise self.process.failure() from error
        if not reply:
            raise self.process.failure()
        if not re.match(rb"HTTP/1\.[01] 204", reply):
            reason = printable(reply.partition(b"\r\n\r\n")[2])
            raise VmError(f"Firecracker rejected {method} {path}: {reason}")
