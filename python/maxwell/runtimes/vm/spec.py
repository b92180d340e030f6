"""Describes a VM and the command that it runs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal

import msgspec

from maxwell.runtimes.command.guest_environment import AGENT_PROGRAM
from maxwell.runtimes.command.job_listeners import NO_LISTENERS, ListenerSpec

AGENT_PATH: Final = Path(AGENT_PROGRAM)
GUEST_RUNTIME: Final = "/run/maxwell"
"""The guest directory that holds `bin/maxwell`, `lib/maxwell_guest.py` and the API sockets."""
DISK: Final = "disk"
"""The drive that stores everything that the guest writes."""
BASE: Final = "base"
"""The read-only drive with the shares."""
DRIVES: Final = (DISK, BASE)
"""The drives' file names in a disk directory or checkpoint, in the order of their devices."""
BASE_BYTES_MAX: Final = 32 << 30
"""The size that a template's guest assumes for the base. It never reads beyond the real one."""

Accelerator = Literal["kvm", "tcg"]
Progress = Callable[[str], None]
"""Receives a description of each slow step."""


class Backend(msgspec.Struct, frozen=True, kw_only=True):
    """A virtual machine monitor and the processor that it presents to guests."""

    monitor: Literal["qemu", "firecracker"]
    accelerator: Accelerator
    executable: str
    version: str
    cpu: str
    """Identifies the guest's processor. A snapshot can be restored only on the same one."""
    tsc_khz: int
    """The rate of the host's time stamp counter, which is the guest's clock."""
    host_kernel: str = ""
    """The release of the kernel that provides KVM; empty under emulation, or if unknown."""
    fallback_reason: str = ""
    """The reason why no preferred monitor is used."""

    @property
    def is_emulated(self) -> bool:
        return self.accelerator == "tcg"

    @property
    def description(self) -> str:
        """The monitor's name, with the drawbacks of emulation if it is used."""
        name = f"{'QEMU' if self.monitor == 'qemu' else 'Firecracker'} {self.version}"
        reason = f" ({self.fallback_reason})" if self.fallback_reason else ""
        if self.is_emulated:
            return f"{name} with emulation, which is slow and isolates less than KVM{reason}"
        return f"{name} with KVM{reason}"


class Machine(msgspec.Struct, frozen=True, kw_only=True):
    """The virtual hardware and software of a VM."""

    backend: Backend
    kernel: str
    initramfs: str
    boot_digest: str
    """Identifies the kernel and initramfs, including the agent."""
    root: str
    """The path of the read-only root image."""
    image_digest: str
    memory_mib: int
    vcpus: int
    disk_bytes: int = 0
    """The size of the disk. The KVM test and version 1 snapshots have 0, and neither drive."""


class Share(msgspec.Struct, frozen=True, kw_only=True):
    """A host directory that is copied into the guest. Paths are absolute."""

    host: str
    guest: str
    read_only: bool = False
    """Whether the guest's changes are discarded instead of copied back."""
    excluded: tuple[str, ...] = ()
    """Host paths that are neither copied in nor written back."""
    replaced: tuple[tuple[str, bytes], ...] = ()
    """Host paths whose content in the guest is replaced. They are never written back."""
    protected: tuple[str, ...] = ()
    """Host paths that are copied in, but never written back."""
    patterns: tuple[str, ...] = ()
    """Gitignore patterns for further paths that are neither copied in nor written back."""
    free_bytes_min: int = 0
    """The space that the guest's changes must leave on the host's file system."""
    has_quota: bool = False
    """Whether a tenant uploaded the directory, so that results count towards its quota."""


class Services(msgspec.Struct, frozen=True, kw_only=True):
    """The host endpoints that the guest can reach. They may differ after a restore."""

    gateway: str = ""
    """The model gateway's Unix socket."""
    gateway_ports: tuple[int, ...] = ()
    """The ports in the gateway URLs that a sandbox may get from its job."""
    guest_api: str = ""
    reports: str = ""
    """The datagram socket for results."""
    proxy: str = ""
    """The settings of the HTTP proxy for allowed hosts; see `HttpProxy.from_json`."""


class GuestCommand(msgspec.Struct, frozen=True, kw_only=True):
    """A command, as the guest sees it."""

    argv: tuple[str, ...]
    environ: dict[str, str]
    cwd: str
    memory_max_bytes: int
    gateway_port: int = 0
    proxy_ports: tuple[int, ...] = ()
    """The HTTP proxy's port, followed by the forwarded loopback ports."""
    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()
    has_terminal: bool = False
    """Whether the standard streams are a controlling terminal."""


class RunnerSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that the runner process needs."""

    machine: Machine
    sandbox: tuple[str, ...]
    """Bubblewrap's path and isolation options."""
    command: GuestCommand
    shares: tuple[Share, ...]
    services: Services
    listeners: ListenerSpec = NO_LISTENERS
    disk: str = ""
    """The directory for the drives. The runner creates it, but never deletes it."""
    base_cache: str = ""
    template: str = ""
    """The snapshot to start from; empty boots the kernel."""
    checkpoint: str = ""
    """A checkpoint to resume instead of starting `command`."""
    warnings: tuple[str, ...] = ()
    """Reported when the command first starts."""


class Launch(msgspec.Struct, frozen=True):
    """The runner's input."""

    spec: RunnerSpec
    connections: dict[int, int] | None = None
    """If this process suspended the VM, the descriptor of each connection that stayed open."""
    snapshot_bytes: int = 0
    report_fd: int | None = None
    """A descriptor that the placeholder left open."""
    listeners: dict[int, int] = {}
    """If this process suspended the VM, the service of each listening descriptor."""
    is_dormant: bool = False
    """Whether to wait for a request to resume before restoring the checkpoint."""


def is_static_program(path: Path) -> bool:
    """Returns whether a program exists and names no dynamic loader, which a VM would lack."""
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return b"/ld-" not in file.read(1024)  # The loader's path follows the program headers.
