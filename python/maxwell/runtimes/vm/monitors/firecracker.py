"""Firecracker, controlled over its HTTP API."""

from __future__ import annotations

import tempfile
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.monitors import firecracker_memory
from maxwell.runtimes.vm.monitors.base import Monitor
from maxwell.runtimes.vm.monitors.firecracker_api import (
    API_SOCKET,
    SOCKET_DIRECTORY,
    VSOCK_SOCKET,
    ApiClient,
    RequestRejectedError,
    connect_vsock,
)
from maxwell.runtimes.vm.monitors.process import (
    BASE_DRIVE,
    DISK_DRIVE,
    INITRAMFS,
    KERNEL,
    ROOT,
    MonitorProcess,
    drive_mounts,
)

if TYPE_CHECKING:
    import socket
    from pathlib import Path
    from typing import BinaryIO

    from maxwell.runtimes.vm.timeout import ActiveTimeout

AGENT_PORT: Final = 52
_NESTING_BITS: Final = {0x1: 5, 0x8000_0001: 2}
"""The CPUID leaves and ECX bits of VMX and SVM, without which KVM refuses nested virtualisation.
Firecracker rejects a leaf that the host lacks, but both vendors have both of these."""
_STATE: Final = "state"
_STATE_BYTES_MAX: Final = 10_000_000
"""Firecracker's own limit when it loads a snapshot."""
_SAVED_STATE: Final = "/vm/state"
_SAVED_MEMORY: Final = "/vm/memory"


class Firecracker(Monitor):
    """Runs a VM in Firecracker.

    It has no writable host directory, so nothing is left behind when it is killed. Its sockets are
    on a private tmpfs, and it writes snapshots to inherited temporary files.

    Attributes:
        api: the API client, once `start` has been called.
    """

    api: ApiClient
    _channel: socket.socket | None = None
    _is_paused = False

    def start(
        self, snapshot: Path | None, timeout: ActiveTimeout, disk: Path | None = None
    ) -> None:
        self._was_booted = snapshot is None
        # The image's directory may be read-only, and /tmp may be in RAM.
        self._scratch = disk or (snapshot.parent if snapshot else None)
        self._state_file, self._memory_file = self._temporary_file(), self._temporary_file()
        inherited = [self._state_file, self._memory_file]
        mounts, memory = ["--tmpfs", SOCKET_DIRECTORY, *drive_mounts(disk)], _SAVED_MEMORY
        if snapshot is not None:
            mounts += ["--ro-bind", str(snapshot / _STATE), _SAVED_STATE]
            if firecracker_memory.is_packed(snapshot):
                inherited.append(self._temporary_file())
                firecracker_memory.unpack(snapshot, inherited[-1], self._machine.memory_mib << 20)
                memory = _inherited_path(inherited[-1])
            else:
                mounts += ["--ro-bind", str(snapshot / firecracker_memory.MEMORY), memory]
        self._launch(mounts, inherited, timeout)
        if snapshot is None:
            self._boot(timeout)
        else:
            self.api.put(
                "/snapshot/load",
                timeout,
                snapshot_path=_SAVED_STATE,
                mem_backend={"backend_type": "File", "backend_path": memory},
                resume_vm=True,
            )

    def _temporary_file(self) -> BinaryIO:
        return self._resources.enter_context(tempfile.TemporaryFile(buffering=0, dir=self._scratch))

    def _launch(self, mounts: list[str], inherited: list[BinaryIO], timeout: ActiveTimeout) -> None:
        self.process = MonitorProcess(
            self._machine,
            self._sandbox,
            ["--api-sock", API_SOCKET, "--level", "Error"],
            mounts=mounts,
            pass_fds=[file.fileno() for file in inherited],
        )
        self._resources.callback(self.process.close)
        self.api = ApiClient(self.process, timeout)
        self._resources.callback(self.api.close)
        self._resources.callback(self._disconnect)
        sizes = (self._machine.memory_mib << 20, self._machine.disk_bytes, _STATE_BYTES_MAX)
        self.process.limit_file_size(max(sizes))

    def _boot(self, timeout: ActiveTimeout) -> None:
        machine, put = self._machine, self.api.put
        put("/machine-config", timeout, vcpu_count=machine.vcpus, mem_size_mib=machine.memory_mib)
        # A snapshot stores the resulting CPUID, and a restore accepts no CPU template.
        modifiers = [_clear_ecx_bit(leaf, bit) for leaf, bit in _NESTING_BITS.items()]
        put("/cpu-config", timeout, cpuid_modifiers=modifiers)
        put(
            "/boot-source",
            timeout,
            kernel_image_path=KERNEL,
            initrd_path=INITRAMFS,
            boot_args=f"{self._kernel_arguments} reboot=k i8042.noaux i8042.nokbd maxwell_vsock=1",
        )
        drives = {"disk": DISK_DRIVE, "base": BASE_DRIVE} if machine.disk_bytes else {}
        for name, path in {"root": ROOT, **drives}.items():
            put(
                f"/drives/{name}",
                timeout,
                drive_id=name,
                path_on_host=path,
                is_root_device=False,
                is_read_only=path != DISK_DRIVE,
                # The default, Unsafe, ignores the guest's flushes.
                cache_type="Writeback" if path == DISK_DRIVE else "Unsafe",
            )
        put("/vsock", timeout, guest_cid=3, uds_path=VSOCK_SOCKET)
        put("/balloon", timeout, amount_mib=0, deflate_on_oom=True, free_page_reporting=True)
        put("/actions", timeout, action_type="InstanceStart")

    def connect(self, timeout: ActiveTimeout) -> socket.socket:
        # Every snapshot resets the guest's vsock connections, even a failed one.
        self._disconnect()
        self._channel = connect_vsock(self.process, AGENT_PORT, timeout)
        return self._channel

    def _disconnect(self) -> None:
        if self._channel is not None:
            self._channel.close()

    def save(self, directory: Path, timeout: ActiveTimeout) -> None:
        self.api.request("PATCH", "/vm", timeout, {"state": "Paused"})
        self._is_paused = True
        try:
            self.api.put(
                "/snapshot/create",
                timeout,
                snapshot_path=_inherited_path(self._state_file),
                mem_file_path=_inherited_path(self._memory_file),
            )
            self._state_file.seek(0)
            (directory / _STATE).write_bytes(self._state_file.read(_STATE_BYTES_MAX))
            # A booted VM becomes a template, whose memory file is mapped by many VMs at once.
            size_bytes = self._machine.memory_mib << 20
            firecracker_memory.store(
                self._memory_file, size_bytes, directory, pack=not self._was_booted
            )
        except RequestRejectedError as error:
            raise OSError(0, error.reason) from error
        finally:
            self._memory_file.truncate(0)

    def resume(self, timeout: ActiveTimeout) -> None:
        # In version 1.16.1, a resume that follows no snapshot attempt blocks vsock permanently.
        if self._is_paused:
            self._is_paused = False
            self.api.request("PATCH", "/vm", timeout, {"state": "Resumed"})


def _clear_ecx_bit(leaf: int, bit: int) -> dict[str, object]:
    """Returns a CPU template's modifier for a leaf that has no subleaves, and so no KVM flags."""
    bitmap = "0b" + ("0" + "x" * bit).rjust(32, "x")
    modifiers = [{"register": "ecx", "bitmap": bitmap}]
    return {"leaf": hex(leaf), "subleaf": "0x0", "flags": 0, "modifiers": modifiers}


def _inherited_path(file: BinaryIO) -> str:
    return f"/proc/self/fd/{file.fileno()}"
