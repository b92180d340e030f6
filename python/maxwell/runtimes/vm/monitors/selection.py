"""Chooses the monitor: Firecracker or QEMU if KVM works, and otherwise QEMU with emulation."""

from __future__ import annotations

import errno
import glob
import hashlib
import os
import platform
import re
import shutil
import subprocess
import threading
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.errors import ConfigError, VmError, choices_hint
from maxwell.runtimes.vm.images.kernel import cached_kernel
from maxwell.runtimes.vm.images.staging import (
    disk_full_error,
    staging_directory,
    translate_os_errors,
)
from maxwell.runtimes.vm.images.tools import install_hint, require_x86_64
from maxwell.runtimes.vm.monitors.qemu import EMULATED_CPU
from maxwell.runtimes.vm.spec import AGENT_PATH, Backend, is_static_program
from maxwell.util.measurement_cache import load_measurement, store_measurement

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.runtimes.vm.spec import Accelerator, Progress

MONITOR_VARIABLE: Final = "MAXWELL_VM_MONITOR"
FIRECRACKER_VARIABLE: Final = "MAXWELL_FIRECRACKER"
CHOICES: Final = ("auto", "firecracker", "qemu", "kvm", "emulation")
"""`qemu` probes KVM as `auto` does. `firecracker` and `kvm` (QEMU with KVM) skip the probe."""
PROBE_TIMEOUT_S: Final = 20
"""A boot with working KVM takes under a second. If it takes this long, emulation is faster."""
PROBE_FAILURE_AGE_S_MAX: Final = 7 * 24 * 3_600
_FIRECRACKER_MIN: Final = (1, 16, 1)
"""In older versions, vsock connections can hang after a restore (pull requests 5882 and 5958)."""
_QEMU: Final = "qemu-system-x86_64"
_KVM: Final = "/dev/kvm"
_RELEASE_BINARY: Final = re.compile(r"firecracker-v(\d+\.\d+\.\d+)-x86_64")
"""The name in Firecracker's release archives."""
_PROBE_LOCK: Final = threading.Lock()

_Monitor = Literal["qemu", "firecracker"]


def select_backend(*, emulate: bool = False, progress: Progress | None = None) -> Backend:
    """Returns the monitor to use. The first call on a machine with `/dev/kvm` boots a test VM.

    Raises:
        ConfigError: MX1001 if `MAXWELL_VM_MONITOR` is invalid.
        VmError: MX2101 if no monitor is usable.
    """
    is_forced = emulate or os.environ.get(MONITOR_VARIABLE) == "emulation"
    reasons = [problem] if not is_forced and (problem := kvm_problem()) else []
    for backend, needs_probe in _candidates(emulate=emulate):
        failure = _version_problem(backend)
        if failure and not needs_probe:
            raise VmError(
                failure, code="MX2101", hint=f"upgrade it, or unset {MONITOR_VARIABLE} to use QEMU"
            )
        failure = failure or (_probe_once(backend, progress) if needs_probe else "")
        if not failure:
            return msgspec.structs.replace(backend, fallback_reason="; ".join(reasons))
        reasons.append(failure)
    reasons.append(f"{_QEMU} is not installed")
    raise VmError(
        f"no usable virtual machine monitor: {'; '.join(reasons)}",
        code="MX2101",
        hint=install_hint(["qemu-system-x86"]),
    )


def backend_for_checkpoint(saved: Backend, *, emulate: bool) -> Backend:
    """Returns the KVM monitor that wrote a checkpoint, even if new VMs now use another one."""
    if not saved.is_emulated:
        for backend, _ in _candidates(emulate=emulate):
            if backend.monitor == saved.monitor and not backend.is_emulated:
                return backend
    return select_backend(emulate=emulate)


def known_backends() -> list[tuple[Backend, str | None]]:
    """Returns the installed monitors in order of preference, without booting or downloading.

    Each comes with the reason why it is unusable: empty if it works, None if not yet probed.
    """
    return [
        (backend, _version_problem(backend) or (_cached_failure(backend) if needs_probe else ""))
        for backend, needs_probe in _candidates(emulate=False)
    ]


def retest(backend: Backend) -> str:
    """Probes a monitor without reading or changing the cached result; returns why it failed."""
    return _version_problem(backend) or _probe(backend, None)


def has_vm_programs() -> bool:
    """Returns whether a monitor, its sandbox and a static agent are installed. Runs nothing."""
    has_monitor = platform.machine() == "x86_64" and (shutil.which(_QEMU) or _find_firecracker())
    return bool(has_monitor and shutil.which("bwrap")) and is_static_program(AGENT_PATH)


def kvm_problem() -> str:
    """Returns why this user cannot open the KVM device, or `""`."""
    if os.access(_KVM, os.R_OK | os.W_OK):
        return ""
    return f"no access to {_KVM}: join the kvm group" if os.path.exists(_KVM) else f"no {_KVM}"


def _find_firecracker() -> str | None:
    """Looks for the configured program, then `firecracker`, then the newest release binary."""
    configured = os.environ.get(FIRECRACKER_VARIABLE)
    if (found := shutil.which(configured or "firecracker")) or configured:
        return found
    releases = {
        path: _version_numbers(match[1])
        for directory in os.get_exec_path()
        for name in glob.glob("firecracker-v*", root_dir=directory)
        if (match := _RELEASE_BINARY.fullmatch(name)) and (path := shutil.which(name))
    }
    return max(releases, key=releases.__getitem__, default=None)


def _version_numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def _version_problem(backend: Backend) -> str:
    """Applies only to new VMs, because a paused one needs the version that saved it."""
    if backend.monitor != "firecracker" or _version_numbers(backend.version) >= _FIRECRACKER_MIN:
        return ""
    minimum = ".".join(map(str, _FIRECRACKER_MIN))
    return f"Firecracker {backend.version} is too old: {minimum} or later is required"


def _candidates(*, emulate: bool) -> Iterator[tuple[Backend, bool]]:
    """Yields the monitors in order of preference, and whether each must be probed."""
    choice = os.environ.get(MONITOR_VARIABLE) or "auto"
    if choice not in CHOICES:
        raise ConfigError(
            f"invalid {MONITOR_VARIABLE}: unknown monitor {choice!r}",
            code="MX1001",
            hint=choices_hint(choice, CHOICES),
        )
    require_x86_64()
    choice = "emulation" if emulate else choice
    has_kvm = choice != "emulation" and not kvm_problem()
    if choice in {"firecracker", "kvm"} and not has_kvm:
        raise VmError(
            f"{MONITOR_VARIABLE} is {choice}, but {_KVM} is missing or not accessible",
            code="MX2101",
            hint="join the kvm group, or use --emulate",
        )
    if has_kvm and choice in {"auto", "firecracker"}:
        name = os.environ.get(FIRECRACKER_VARIABLE)
        if firecracker := _find_firecracker():
            yield _describe("firecracker", firecracker, "kvm"), choice == "auto"
        elif name or choice == "firecracker":
            raise VmError(
                f"Firecracker was not found: {name or 'it is not on PATH'}",
                code="MX2101",
                hint=f"set {FIRECRACKER_VARIABLE} to the path of a Firecracker release binary",
            )
    if choice != "firecracker" and (qemu := shutil.which(_QEMU)):
        if has_kvm:
            yield _describe("qemu", qemu, "kvm"), choice != "kvm"
        if choice != "kvm":
            yield _describe("qemu", qemu, "tcg"), False


def _describe(monitor: _Monitor, executable: str, accelerator: Accelerator) -> Backend:
    with open("/proc/cpuinfo", encoding="utf-8", errors="replace") as file:
        lines = iter(file.readline, "\n")
        cpu = {key.strip(): value.strip() for key, _, value in (x.partition(":") for x in lines)}
    flags = hashlib.sha256(" ".join(sorted(cpu["flags"].split())).encode()).hexdigest()[:8]
    model = f"{cpu['vendor_id']}-{cpu['cpu family']}-{cpu['model']}-{flags}"
    executable = os.path.realpath(executable)
    return Backend(
        monitor=monitor,
        accelerator=accelerator,
        executable=executable,
        version=_version(executable),
        cpu=EMULATED_CPU if accelerator == "tcg" else model,
        # Linux derives BogoMIPS from the counter. Rounding hides the noise of its calibration.
        tsc_khz=round(float(cpu["bogomips"]) * 5) * 100,
        host_kernel="" if accelerator == "tcg" else os.uname().release,
    )


def _version(executable: str) -> str:
    status = os.stat(executable)
    key = f"{executable} {status.st_size} {status.st_ctime_ns}"
    version = load_measurement("monitor", key, str)
    if version is None:
        try:
            result = subprocess.run(  # noqa: S603 - the user's monitor
                [executable, "--version"], capture_output=True, check=False, timeout=120
            )
            output = (result.stdout + result.stderr).decode(errors="replace")
        except (OSError, subprocess.TimeoutExpired) as error:
            output = str(error)
        match = re.search(r"(?:QEMU emulator version |Firecracker v)(\d+\.\d+\.\d+)", output)
        if match is None:
            raise VmError(
                f"{executable} reported no QEMU or Firecracker version: {output[:200].strip()}",
                code="MX2101",
                hint=f"check that `{executable} --version` works",
            )
        version = match[1]
        store_measurement("monitor", key, version)
    return version


def _probe_key(backend: Backend) -> str:
    guest = cached_kernel()
    return f"{backend.executable} {backend.version} {backend.host_kernel} {guest and guest.name}"


def _cached_failure(backend: Backend) -> str | None:
    key = _probe_key(backend)
    failure = load_measurement("kvm", key, str)
    # A probe can fail because of load, so a failure is not cached forever.
    return failure and load_measurement("kvm", key, str, age_s_max=PROBE_FAILURE_AGE_S_MAX)


def _probe_once(backend: Backend, progress: Progress | None) -> str:
    """Returns the result of a monitor's probe. A daemon's threads share one test VM."""
    with _PROBE_LOCK:
        failure = _cached_failure(backend)
        if failure is None:
            if progress is not None:
                progress(
                    f"checking whether {backend.description} works (up to {PROBE_TIMEOUT_S} s)"
                )
            if failure := _probe(backend, progress):
                failure = f"{backend.description} failed its test: {failure}"
            store_measurement("kvm", _probe_key(backend), failure)
    return failure


def _probe(backend: Backend, progress: Progress | None) -> str:
    """Boots, saves and restores a VM without an image; returns why that failed, or `""`."""
    from maxwell.runtimes.command.confine.probe import checked_bubblewrap
    from maxwell.runtimes.vm.channel import AgentChannel
    from maxwell.runtimes.vm.images.boot_files import boot_files
    from maxwell.runtimes.vm.monitors.base import BOOT_TIMEOUT_S
    from maxwell.runtimes.vm.monitors.factory import create_monitor
    from maxwell.runtimes.vm.timeout import ActiveTimeout

    machine = boot_files(progress).machine(backend, memory_mib=256)
    sandbox = checked_bubblewrap()
    timeout_s = BOOT_TIMEOUT_S if backend.is_emulated else PROBE_TIMEOUT_S
    with translate_os_errors("test KVM"), staging_directory() as snapshot:
        for step, source in (("boot", None), ("resume from a snapshot", snapshot)):
            timeout = ActiveTimeout(timeout_s, step)
            try:
                with create_monitor(machine, sandbox, "maxwell_probe=1") as monitor:
                    monitor.start(source, timeout)
                    channel = AgentChannel(monitor)
                    channel.wake(timeout)
                    channel.wait_until_awake(timeout)
                    if source is None:
                        # A slow disk is no reason to choose emulation.
                        timeout = ActiveTimeout(BOOT_TIMEOUT_S, "write a snapshot")
                        channel.quiesce()
                        channel.wait_until_awake(timeout, is_awake=False)
                        monitor.save(snapshot, timeout)
            except VmError as error:
                return error.message
            except OSError as error:
                # A full disk is no reason to choose emulation. Firecracker reports it only as text.
                if error.errno == errno.EDQUOT or os.strerror(errno.ENOSPC) in str(error):
                    raise disk_full_error("test KVM") from error
                return error.strerror or str(error)
    return ""
