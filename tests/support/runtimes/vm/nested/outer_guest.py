"""An emulated Linux host, by default with only cgroup v2, for tests that this machine cannot run.

The guest has no network. `KVM_HOST` emulates AMD's virtualization extensions, so a real monitor can
run inside. The `SCHED_EXT` types can load a BPF scheduler: one has two CPUs, and the other has one
CPU and a clock that does not depend on the host's load.
"""

from __future__ import annotations

import base64
import json
import re
import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple
from xml.etree import ElementTree

from support.guests import REPOSITORY
from support.runtimes.vm.nested.identity import KERNEL_MARKER
from support.runtimes.vm.nested.outer_kernel import build_boot_files
from support.runtimes.vm.nested.prepare import (
    KVM_KERNEL,
    SCHED_EXT_KERNEL,
    KernelChoice,
    libbpf_path,
)
from support.runtimes.vm.nested.root_disk import QEMU, build_root_disk, find_program

_ENVIRONMENT: Final = {
    "PATH": f"{Path(sys.executable).parent}:/usr/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "PYTHONHASHSEED": "0",
}
_KERNEL_ARGUMENTS: Final = (
    "console=ttyS0 quiet panic=-1 reboot=t pci=off no_timer_check tsc=reliable "
    f"mitigations=off {KERNEL_MARKER}"
)
STALL_TIMEOUT_S: Final = 900
"""The longest wall time without output. The slowest step takes about a minute on an idle core.

Timeouts inside the guest cannot replace this one: while it is busy, they take hours of wall time.
"""


@dataclass(frozen=True)
class GuestType:
    kernel: KernelChoice
    cpu_model: str
    cpus: int = 1
    memory_mib: int = 4_096
    cgroup_version: int = 2
    icount_shift: int | None = 0
    """Each instruction advances the guest's clock by 2**shift ns. None selects the host's clock.

    With 0, the guest behaves like an idle 1 GHz machine however slow or loaded the host is, and the
    tests' timeouts and energy budgets need no adjustment. Several CPUs need the host's clock: when
    QEMU 7.2 counts instructions, one busy CPU can starve the others indefinitely.
    """


# Without ARAT, Linux has no high-resolution timers here, and every timer waits for a 4 ms tick.
_SCHED_EXT_CPU: Final = "Nehalem,+rdrand,+arat"
KVM_HOST: Final = GuestType(KVM_KERNEL, "EPYC,+svm,+npt")
SCHED_EXT_HOST: Final = GuestType(SCHED_EXT_KERNEL, _SCHED_EXT_CPU, cpus=2, icount_shift=None)
SCHED_EXT_ICOUNT_HOST: Final = GuestType(SCHED_EXT_KERNEL, _SCHED_EXT_CPU)


class Completed(NamedTuple):
    status: int
    output: str


class OuterGuest:
    """Runs commands in a guest over its serial port."""

    def __init__(
        self, channel: socket.socket, console: Path, stall_timeout_s: float = STALL_TIMEOUT_S
    ) -> None:
        channel.settimeout(stall_timeout_s)
        self._channel = channel
        self._is_busy = False
        self._console = console

    def run(
        self,
        *argv: str,
        environ: Mapping[str, str] | None = None,
        stdin: bytes = b"",
        cwd: Path = REPOSITORY,
    ) -> Completed:
        """Runs a command, by default in the checkout, and echoes its output as it arrives."""
        assert not self._is_busy, "an earlier command in the outer guest did not finish"
        request = {
            "argv": argv,
            "cwd": str(cwd),
            "environ": {**_ENVIRONMENT, **(environ or {})},
            "stdin": base64.b64encode(stdin).decode(),
        }
        self._is_busy = True
        output = ""
        try:
            self._channel.sendall(json.dumps(request).encode() + b"\n")
            with self._channel.makefile("rb") as replies:
                for reply in map(json.loads, replies):
                    if "status" in reply:
                        self._is_busy = False
                        return Completed(reply["status"], output)
                    output += reply["output"]
                    sys.stdout.write(reply["output"])
                    sys.stdout.flush()
            problem = "stopped"
        except TimeoutError:
            problem = f"stalled: no output for {self._channel.gettimeout():g} s"
        raise AssertionError(
            f"the outer guest {problem}\ncommand: {shlex.join(argv)}\n"
            f"last output:\n{output[-1000:]}\n"
            f"console:\n{self._console.read_text(errors='replace')[-4000:]}"
        )

    def assert_tests_pass(self, *arguments: str, environ: Mapping[str, str] | None = None) -> None:
        """Runs pytest, and asserts that it selects tests and that none fails or is skipped."""
        results = "/tmp/results.xml"
        pytest = (sys.executable, "-m", "pytest", "-v", "-m", "", f"--junit-xml={results}")
        assert self.run(*pytest, *arguments, environ=environ).status == 0
        report = ElementTree.fromstring(self.run("cat", results).output)
        assert [case.get("name") for case in report.iterfind(".//testcase[skipped]")] == []


@contextmanager
def boot(
    directory: Path,
    extra_paths: Sequence[Path] = (),
    guest_type: GuestType = KVM_HOST,
    qemu_options: Sequence[str] = (),
) -> Generator[OuterGuest]:
    """Boots a guest whose disk also contains `extra_paths`, and kills it on exit."""
    kernel, initramfs = build_boot_files(directory, guest_type.kernel)
    disk, console = directory / "root.ext4", directory / "console.log"
    has_kvm = guest_type.kernel == KVM_KERNEL
    libraries = [libbpf_path()] if guest_type.kernel == SCHED_EXT_KERNEL else []
    build_root_disk(disk, extra_paths, libraries)
    clock_options, tsc_khz = _clock(guest_type)
    channel, guest_end = socket.socketpair()
    # With a thread per CPU, QEMU 7.2 can execute a stale translation of code that another CPU has
    # patched. Linux then panics with "Oops: int3", for example when it enables sched_ext.
    options = f"""
        -M microvm,acpi=on,rtc=on -bios qboot.rom
        -accel tcg,tb-size=512,thread=single {clock_options}
        -cpu {guest_type.cpu_model} -smp {guest_type.cpus} -m {guest_type.memory_mib}
        -rtc clock=vm -nodefaults -no-user-config -display none
        -no-reboot -nic none -global virtio-mmio.force-legacy=false
        -device virtio-blk-device,drive=root -device virtio-serial-device
        -chardev socket,id=commands,fd={guest_end.fileno()} -device virtserialport,chardev=commands
    """.split()
    options += ("-drive", f"if=none,id=root,format=raw,cache=unsafe,file={disk}")
    options += ("-kernel", str(kernel), "-initrd", str(initramfs))
    settings = f"tsc_early_khz={tsc_khz} cgroup_version={guest_type.cgroup_version}"
    options += ("-append", f"{_KERNEL_ARGUMENTS} {settings}", *qemu_options)
    with channel, console.open("wb") as log:
        with guest_end:
            qemu = subprocess.Popen(
                [find_program(QEMU), *options, "-serial", "stdio"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[guest_end.fileno()],
            )
        try:
            guest = OuterGuest(channel, console)
            # Cached bytecode and file digests assume that files are not from the future.
            assert guest.run("date", "-s", f"@{int(time.time())}").status == 0
            if has_kvm:
                workaround = Path(__file__).with_name("interrupt_workaround.py")
                assert guest.run(sys.executable, "-IS", str(workaround)).status == 0
            yield guest
        finally:
            qemu.kill()
            qemu.wait()
            disk.unlink()


def _clock(guest_type: GuestType) -> tuple[str, int]:
    """Returns QEMU's clock options and the resulting frequency of the guest's TSC in kHz."""
    if guest_type.icount_shift is not None:
        return f"-icount shift={guest_type.icount_shift}", 1_000_000
    bogomips = re.search(r"^bogomips\s*: (\S+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    assert bogomips, "/proc/cpuinfo does not give the TSC frequency"
    return "", round(float(bogomips[1]) * 500)
