"""QEMU's microvm machine, with KVM or emulation, controlled over QMP."""

from __future__ import annotations

import fcntl
import json
import os
import select
import socket
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any, Final

from maxwell.errors import VmError
from maxwell.runtimes.vm.monitors.base import Monitor
from maxwell.runtimes.vm.monitors.process import (
    BASE_DRIVE,
    DISK_DRIVE,
    INITRAMFS,
    KERNEL,
    ROOT,
    ROOT_BASE,
    MonitorProcess,
    drive_mounts,
    root_files,
)
from maxwell.runtimes.vm.protocol import printable

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.runtimes.vm.spec import Machine
    from maxwell.runtimes.vm.timeout import ActiveTimeout

EMULATED_CPU: Final = "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+rdrand"
"""The x86-64-v2 level, which current NumPy wheels require. Emulated AVX is slower than SSE."""
_NO_NESTING: Final = "vmx=off,svm=off"
"""Both models offer nested virtualisation, whose host code is a large target for a guest. This is
not part of `Backend.cpu`, because a snapshot that was taken with nesting can resume without it."""
_STATE: Final = "state"
_REPLY_BYTES_MAX: Final = 1 << 20
_PIPE_BYTES: Final = 1 << 20
_STATUS_INTERVAL_S: Final = 0.005
_DEVICE_STATE_BYTES_MAX: Final = 64 << 20
_VERSION_2_HARDWARE: Final = (
    # KVM runs this timer in a kernel thread outside the job's cgroup.
    "-M", "pit=off",
    # By default, QEMU pauses the VM when the host's disk is full.
    "-drive", f"if=none,id=disk,format=raw,file={DISK_DRIVE},file.locking=off,"
    "cache=writeback,discard=unmap,werror=report",
    "-device", "virtio-blk-device,drive=disk",
    "-drive", f"if=none,id=base,format=raw,readonly=on,file={BASE_DRIVE},file.locking=off",
    "-device", "virtio-blk-device,drive=base",
)  # fmt: skip


def machine_arguments(machine: Machine, kernel_arguments: str) -> list[str]:
    """Returns the options that define the hardware. Changing them invalidates snapshots."""
    backend = machine.backend
    cpu = EMULATED_CPU if backend.is_emulated else "host"
    kernel_arguments += " reboot=t"
    if backend.is_emulated:
        # Timer calibration hangs on a loaded host, and an emulated CPU does not speculate.
        kernel_arguments += (
            f" no_timer_check tsc=reliable tsc_early_khz={backend.tsc_khz} mitigations=off"
        )
    root_format = "raw"
    if ROOT_BASE in root_files(machine):
        backing = f"backing.file.filename={ROOT_BASE},backing.file.locking=off"
        root_format = f"qcow2,backing.driver=raw,{backing}"
    return [
        "-M", "microvm,acpi=on,rtc=on",
        # With the default firmware, QEMU 10 loads the initramfs over the ACPI tables.
        "-bios", "qboot.rom",
        "-accel", "tcg,tb-size=64" if backend.is_emulated else "kvm",
        "-cpu", f"{cpu},{_NO_NESTING}",
        "-m", str(machine.memory_mib),
        "-smp", str(machine.vcpus),
        "-nodefaults", "-no-user-config", "-no-reboot", "-display", "none", "-nic", "none",
        "-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny",
        "-global", "virtio-mmio.force-legacy=false",
        "-kernel", KERNEL, "-initrd", INITRAMFS, "-append", kernel_arguments,
        "-drive", f"if=none,id=root,format={root_format},readonly=on,file={ROOT},file.locking=off",
        "-device", "virtio-blk-device,drive=root",
        "-device", "virtio-serial-device,max_ports=2",
        "-device", "virtserialport,chardev=agent,name=maxwell",
        "-device", "virtio-balloon-device,free-page-reporting=on",
        "-serial", "stdio",
        *(_VERSION_2_HARDWARE if machine.disk_bytes else ()),
    ]  # fmt: skip


class Qemu(Monitor):
    """Runs a VM in QEMU. Its sockets are inherited, so it has no writable directory."""

    def start(
        self, snapshot: Path | None, timeout: ActiveTimeout, disk: Path | None = None
    ) -> None:
        arguments = machine_arguments(self._machine, self._kernel_arguments)
        mounts = drive_mounts(disk)
        self._replies = b""
        with ExitStack() as inherited:
            self._agent, agent = socket.socketpair()
            self._qmp, qmp = socket.socketpair()
            for ours, theirs in ((self._agent, agent), (self._qmp, qmp)):
                self._resources.enter_context(ours)
                inherited.enter_context(theirs)
            pass_fds = [agent.fileno(), qmp.fileno()]
            arguments += ["-chardev", f"socket,id=agent,fd={agent.fileno()}"]
            arguments += ["-chardev", f"socket,id=qmp,fd={qmp.fileno()}"]
            arguments += ["-mon", "qmp,mode=control"]
            if snapshot is not None and int(self._machine.backend.version.split(".")[0]) >= 9:
                # QEMU 9 deprecates passing a regular file as a descriptor.
                mounts += ["--ro-bind", str(snapshot / _STATE), f"/vm/{_STATE}"]
                arguments += ["-incoming", f"file:/vm/{_STATE}"]
            elif snapshot is not None:
                pass_fds.append(inherited.enter_context((snapshot / _STATE).open("rb")).fileno())
                arguments += ["-incoming", f"fd:{pass_fds[-1]}"]
            self.process = MonitorProcess(
                self._machine, self._sandbox, arguments, mounts=mounts, pass_fds=pass_fds
            )
        self._resources.callback(self.process.close)
        self._call("qmp_capabilities", timeout)
        if disk is not None:
            self.process.limit_file_size(self._machine.disk_bytes)
        if snapshot is not None:
            while self._call("query-status", timeout)["status"] == "inmigrate":
                self.process.wait_for(timeout, None, _STATUS_INTERVAL_S)
            self.resume(timeout)

    def connect(self, timeout: ActiveTimeout) -> socket.socket:
        del timeout
        return self._agent

    def save(self, directory: Path, timeout: ActiveTimeout) -> None:
        self._call("stop", timeout)
        self._call("migrate-set-parameters", timeout, {"max-bandwidth": 1 << 40})
        try:
            self._copy_state(directory / _STATE, timeout)
        finally:
            # After a write error, QEMU fails the migration when it finds the pipe closed.
            while (status := self._call("query-migrate", timeout).get("status")) not in {
                None, "completed", "failed", "cancelled",
            }:  # fmt: skip
                self.process.wait_for(timeout, None, _STATUS_INTERVAL_S)
        if status != "completed":
            raise OSError(0, "QEMU failed to save the VM")

    def _copy_state(self, path: Path, timeout: ActiveTimeout) -> None:
        """Receives the state through a pipe, so that QEMU cannot fill the disk."""
        room_bytes = (self._machine.memory_mib << 20) * 101 // 100 + _DEVICE_STATE_BYTES_MAX
        with ExitStack() as stack:
            file = stack.enter_context(path.open("xb"))
            reader, writer = os.pipe()
            stack.callback(os.close, reader)
            try:
                with suppress(OSError):
                    fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
                self._call("getfd", timeout, {"fdname": _STATE}, fds=[writer])
            finally:
                os.close(writer)
            self._call("migrate", timeout, {"uri": f"fd:{_STATE}"})
            while room_bytes > 0:
                if self.process.wait_for(timeout, (reader, select.POLLIN)):
                    if not (data := os.read(reader, _PIPE_BYTES)):
                        return
                    room_bytes -= file.write(data)
            raise VmError("QEMU sent a snapshot that is larger than the VM")

    def resume(self, timeout: ActiveTimeout) -> None:
        while self._call("query-status", timeout)["status"] == "finish-migrate":
            self.process.wait_for(timeout, None, _STATUS_INTERVAL_S)
        self._call("cont", timeout)

    def _call(
        self,
        command: str,
        timeout: ActiveTimeout,
        arguments: dict[str, object] | None = None,
        *,
        fds: Sequence[int] = (),
    ) -> dict[str, Any]:
        """Runs a QMP command and returns its result. Events are skipped."""
        request = json.dumps({"execute": command, "arguments": arguments or {}}).encode()
        try:
            socket.send_fds(self._qmp, [request], fds) if fds else self._qmp.sendall(request)
            while "return" not in (reply := json.loads(self._read_line(timeout))):
                if "error" in reply:
                    reason = printable(str(reply["error"].get("desc")).encode())
                    raise VmError(f"QEMU rejected the command {command}: {reason}")
        except (OSError, ValueError) as error:
            raise self.process.failure() from error
        return reply["return"]

    def _read_line(self, timeout: ActiveTimeout) -> bytes:
        while b"\n" not in self._replies:
            if self.process.wait_for(timeout, (self._qmp.fileno(), select.POLLIN)):
                data = self._qmp.recv(_REPLY_BYTES_MAX)
                if not data or len(self._replies) > _REPLY_BYTES_MAX:
                    raise ConnectionError
                self._replies += data
        line, _, self._replies = self._replies.partition(b"\n")
        return line
