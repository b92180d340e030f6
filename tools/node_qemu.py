"""Boots a node image in QEMU, for `make boot` and the tests."""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.runtimes.vm.monitors.qemu import EMULATED_CPU

if TYPE_CHECKING:
    from collections.abc import Generator, Mapping, Sequence

    from maxwell.runtimes.vm.spec import Backend

CONSOLE_NAME: Final = "console.log"
LOG_NAME: Final = "qemu.log"
_FIRMWARE: Final = Path("/usr/share/OVMF/OVMF_CODE_4M.fd")
_VARIABLES: Final = Path("/usr/share/OVMF/OVMF_VARS_4M.fd")


def qemu_command(
    backend: Backend,
    image: Path,
    directory: Path,
    *,
    ports: Mapping[int, int] | None = None,
    cpus: int = 2,
    memory_mib: int = 2048,
    cpu: str | None = None,
    disk_device: str = "virtio-blk-pci",
    kernel_arguments: Sequence[str] = (),
    isolated: bool = True,
    netdev_options: Sequence[str] = (),
) -> list[str]:
    """Returns the command that boots an image with UEFI firmware. Callers may append options.

    Args:
        backend: a QEMU backend from `select_backend`.
        directory: receives the firmware's variables and the serial console, `CONSOLE_NAME`.
        ports: the guest's TCP port for each port on 127.0.0.1.
        cpu: QEMU's CPU model.
        kernel_arguments: appended to the image's own by the boot loader.
        isolated: whether to block the guest's connections to the host and the internet.
        netdev_options: additional options for the user-mode network, such as `guestfwd`.
    """
    if not (_FIRMWARE.is_file() and _VARIABLES.is_file()):
        raise VmError(
            f"cannot boot {image}: the UEFI firmware {_FIRMWARE} is not installed",
            code="MX2101",
            hint="run `sudo apt-get install ovmf`",
        )
    variables = shutil.copyfile(_VARIABLES, directory / "uefi-variables.fd")
    arguments = list(kernel_arguments)
    if backend.is_emulated:
        # Timer calibration hangs on a loaded host, and an emulated CPU does not speculate.
        arguments += ["no_timer_check", "tsc=reliable", f"tsc_early_khz={backend.tsc_khz}"]
        arguments += ["mitigations=off"]
    if isolated:
        # Its DNS retries are expensive under emulation, and QEMU provides the time.
        arguments += ["systemd.mask=systemd-timesyncd.service"]
    network = ["user", "id=net", f"restrict={'on' if isolated else 'off'}", *netdev_options]
    network += [f"hostfwd=tcp:127.0.0.1:{host}-:{guest}" for host, guest in (ports or {}).items()]
    extra = _escape(f"io.systemd.boot.kernel-cmdline-extra={' '.join(arguments)}")
    return [
        backend.executable,
        "-nodefaults", "-no-user-config",
        "-display", "none",
        "-M", "q35",
        # With a thread per CPU, QEMU 7.2 can crash a guest that loads a sched_ext scheduler.
        "-accel", "tcg,thread=single" if backend.is_emulated else "kvm",
        "-cpu", cpu or (EMULATED_CPU if backend.is_emulated else "host"),
        "-smp", str(cpus),
        "-m", str(memory_mib),
        "-drive", f"if=pflash,format=raw,readonly=on,file={_FIRMWARE}",
        "-drive", f"if=pflash,format=raw,file={_escape(variables.absolute())}",
        "-drive", f"if=none,id=disk,format=raw,discard=unmap,file={_escape(image.absolute())}",
        "-netdev", ",".join(network),
        "-device", "virtio-net-pci,netdev=net,romfile=",
        "-device", "virtio-rng-pci",
        "-device", f"{disk_device},drive=disk,bootindex=0",
        "-smbios", f"type=11,value={extra}",
        "-chardev", f"file,id=console,path={_escape(directory / CONSOLE_NAME)}",
        "-serial", "chardev:console",
    ]  # fmt: skip


@contextmanager
def running_qemu(command: Sequence[str], directory: Path) -> Generator[subprocess.Popen[bytes]]:
    """Runs QEMU until the block ends, which is a power cut for a guest that is still running.

    Linux also kills QEMU if the calling thread dies. QEMU's messages go to `LOG_NAME`.
    """
    with (
        (directory / LOG_NAME).open("wb") as log,
        subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", *command, "-qmp", "stdio"],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=log,
            start_new_session=True,
        ) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def power_off(process: subprocess.Popen[bytes], timeout_s: float) -> bool:
    """Presses the power button of a `running_qemu` guest, and returns whether it shut down."""
    assert process.stdin is not None
    with suppress(BrokenPipeError, subprocess.TimeoutExpired):
        process.stdin.write(b'{"execute":"qmp_capabilities"}{"execute":"system_powerdown"}\n')
        process.wait(timeout_s)
    return process.poll() is not None


def _escape(value: str | Path) -> str:
    return os.fspath(value).replace(",", ",,")
