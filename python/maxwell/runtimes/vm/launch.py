"""Prepares a VM for a command, and builds the input of its runner.

The runner is the host's process for the command, and starts the monitor (QEMU or Firecracker) from
a template. A job with `spec.sandbox`, which an E2B client has created, has no shares.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.energy.cgroup_limits import physical_memory_bytes
from maxwell.errors import VmError
from maxwell.gateway.engine.bypass.bypass_detection import gateway_variables, retained_keys
from maxwell.gateway.shared.environment import TOOL_SEARCH_VARIABLE
from maxwell.runtimes.command.confine.bubblewrap_sandbox import VARIABLES, Confinement
from maxwell.runtimes.command.confine.probe import checked_bubblewrap
from maxwell.runtimes.command.guest_environment import (
    API_VARIABLE,
    PACKAGE_DIRECTORY,
    REPORT_VARIABLE,
)
from maxwell.runtimes.command.job_listeners import NO_LISTENERS
from maxwell.runtimes.command.supervisor_protocol import NETWORK_VARIABLE
from maxwell.runtimes.vm.checkpoint import encode_json, incompatibility, verify_snapshot
from maxwell.runtimes.vm.files.shares import check_share_exclusions, plan_shares
from maxwell.runtimes.vm.images.boot_files import boot_files
from maxwell.runtimes.vm.images.delta import file_system_of, read_delta
from maxwell.runtimes.vm.images.process import (
    interactive_command,
    process_variables,
    resolve_process,
)
from maxwell.runtimes.vm.images.staging import without_repeats
from maxwell.runtimes.vm.images.store import make_whole, resolve_image
from maxwell.runtimes.vm.images.usage import pin_image
from maxwell.runtimes.vm.monitors.selection import backend_for_checkpoint, select_backend
from maxwell.runtimes.vm.spec import (
    GUEST_RUNTIME,
    GuestCommand,
    Launch,
    Machine,
    RunnerSpec,
    Services,
)
from maxwell.runtimes.vm.storage import vm_directory
from maxwell.runtimes.vm.templates import ensure_template
from maxwell.units import format_bytes
from maxwell.util.file_trees.write_back.git.active_paths import GIT_VARIABLES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.config import JobRequest, ProcessConfig
    from maxwell.runtimes.command.confine.bubblewrap_sandbox import GatewayAddress
    from maxwell.runtimes.command.confine.network import NetworkPolicy
    from maxwell.runtimes.command.job_listeners import ListenerSpec
    from maxwell.runtimes.vm.images.store import Image
    from maxwell.runtimes.vm.spec import Backend, Progress, Share

KERNEL_MIB: Final = 128
"""Guest memory for the kernel and the agent."""
MONITOR_MIB: Final = 384
"""Host memory for the runner, its stream buffers, the monitor and its translated code."""
VCPUS_MAX: Final = 32
"""Firecracker's limit."""
_FREE_BYTES_MIN: Final = 128 << 20
"""The space that results in an uploaded or carried directory leave for the node's database."""
_RUNNER: Final = (
    "import sys; sys.path += sys.argv[1:3]; from maxwell.runtimes.vm.runner import main; main()"
)


class HostPlan(NamedTuple):
    """The part of a VM's preparation that does not depend on its image."""

    backend: Backend
    memory_mib: int
    sandbox: tuple[str, ...]
    shares: tuple[Share, ...]


class PreparedVm(NamedTuple):
    """A machine whose files exist and have been verified."""

    machine: Machine
    image: Image
    template: str
    sandbox: tuple[str, ...]
    excluded: tuple[str, ...] = ()
    """The host paths to leave out. A checkpoint remembers its own."""


class VmLaunch(NamedTuple):
    """The runner that a supervisor executes."""

    argv: tuple[str, ...]
    environ: dict[str, str]
    runner_spec: bytes
    memory_max: int
    """The limit for the runner and the monitor together."""


def guest_memory_mib(needed_bytes: int) -> int:
    """Returns the RAM of a guest that can hold `needed_bytes`.

    Sizes are rounded up by at most a quarter, so that similar jobs share a template.

    >>> [guest_memory_mib(mib << 20) for mib in (1, 512, 2_048)]
    [256, 768, 2560]
    """
    mib = KERNEL_MIB + (needed_bytes * 103 // 100 >> 20)  # Page descriptors take 1.6 %.
    step = max(128, 1 << (mib.bit_length() - 3))
    return -(-mib // step) * step


def check_host(spec: ProcessConfig, *, cwd: str, progress: Progress) -> HostPlan:
    """Selects a monitor, or raises a `MaxwellError` if the VM cannot run here with any image."""
    sandbox = checked_bubblewrap()
    shares: tuple[Share, ...] = ()
    if spec.sandbox is None:
        confinement = Confinement(env_files=spec.env_files)
        shares = plan_shares(cwd, spec.dirs, os.environ, confinement, patterns=spec.exclude)
        check_share_exclusions(shares, spec)
    memory_mib = guest_memory_mib(spec.memory_max_bytes)
    _check_host_memory(memory_mib)
    backend = select_backend(emulate=spec.emulate, progress=progress)
    return HostPlan(backend, memory_mib, sandbox, shares)


def prepare_vm(
    spec: ProcessConfig, *, vcpus: int, cwd: str, progress: Progress | None = None
) -> PreparedVm:
    """Selects a monitor, and creates the image, boot files and template that are missing.

    Raises:
        MaxwellError: the VM cannot run on this machine.
    """
    progress = progress or (lambda text: None)
    backend, memory_mib, sandbox, shares = check_host(spec, cwd=cwd, progress=progress)
    image = resolve_image(spec.image, without_repeats(progress))
    resolve_process(image, _command(image, spec), spec.user)  # Fails before a template is built.
    disk_bytes = spec.disk_max_bytes >> 20 << 20
    machine = _machine(backend, image, memory_mib, min(vcpus, VCPUS_MAX), disk_bytes, progress)
    # Images that differ only in their settings boot alike.
    booted = msgspec.structs.replace(
        machine, image_digest=f"sha256:{file_system_of(image.path).stem}"
    )
    template = ensure_template(booted, sandbox, progress)
    excluded = tuple(path for share in shares for path in share.excluded)
    return PreparedVm(machine, image, str(template), sandbox, excluded)


def prepare_restore(checkpoint: Path, spec: JobRequest) -> PreparedVm:
    """Checks that this machine can resume a checkpoint.

    Raises:
        VmError: MX2105 if it is corrupt, MX2106 if it is incompatible, MX2102 without its image.
    """
    saved = verify_snapshot(checkpoint).machine
    backend = backend_for_checkpoint(saved.backend, emulate=spec.emulate)
    if reason := incompatibility(saved.backend, backend):
        raise VmError(
            f"the VM cannot resume on this machine: {reason}",
            code="MX2106",
            hint="use nodes with the same processor model and monitor version",
        )
    _check_host_memory(saved.memory_mib)
    image = resolve_image(saved.image_digest)
    pin_image(str(image.path), checkpoint)
    # The guest's clock was calibrated on the machine that booted it.
    backend = msgspec.structs.replace(backend, tsc_khz=saved.backend.tsc_khz)
    machine = _machine(backend, image, saved.memory_mib, saved.vcpus, saved.disk_bytes, None)
    return PreparedVm(machine, image, "", checked_bubblewrap())


def _command(image: Image, spec: JobRequest) -> tuple[str, ...]:
    return interactive_command(image, spec.command) if spec.tty else spec.command


def _machine(
    backend: Backend,
    image: Image,
    memory_mib: int,
    vcpus: int,
    disk_bytes: int,
    progress: Progress | None,
) -> Machine:
    boot = boot_files(progress)
    if image.base and backend.monitor != "qemu" and read_delta(root := file_system_of(image.path)):
        make_whole(root)  # The monitor has changed since the build.
    machine = boot.machine(backend, memory_mib=memory_mib, disk_bytes=disk_bytes)
    return msgspec.structs.replace(
        machine, root=str(image.path), image_digest=image.digest, vcpus=vcpus
    )


def _check_host_memory(memory_mib: int) -> None:
    host_bytes = physical_memory_bytes()
    if memory_mib << 20 > host_bytes:
        raise VmError(
            f"the VM needs {format_bytes(memory_mib << 20)} of memory, but this machine has "
            f"{format_bytes(host_bytes)}",
            code="MX2101",
            hint="lower --memory-max, or memory_max in a fleet file",
        )


def _with_protected(share: Share, paths: Sequence[Path]) -> Share:
    inside = tuple(str(path) for path in paths if Path(share.host) in path.parents)
    return msgspec.structs.replace(share, protected=inside)


def wrap(
    prepared: PreparedVm,
    spec: ProcessConfig,
    *,
    environ: Mapping[str, str],
    cwd: str | None,
    confinement: Confinement,
    gateway_address: GatewayAddress | None,
    network: NetworkPolicy | None,
    sockets: Mapping[str, str],
    disk: Path,
    listeners: ListenerSpec = NO_LISTENERS,
    checkpoint: Path | None = None,
    is_dormant: bool = False,
    owner_ports: tuple[int, ...] = (),
    protected: Sequence[Path] = (),
) -> VmLaunch:
    """Returns the runner for a command. The arguments are those of `Confinement.wrap`.

    The guest's changes to the `protected` paths are not written back.

    Raises:
        ConfigError: MX1060 if a directory cannot be shared.
    """
    gateway = {} if gateway_address is None else gateway_variables(environ) | retained_keys(environ)
    shares: tuple[Share, ...] = ()
    if spec.sandbox is None:
        shares = plan_shares(
            cwd or Path.cwd(),
            spec.dirs,
            environ,
            confinement,
            gateway,
            excluded=prepared.excluded,
            patterns=spec.exclude,
        )
    shares = tuple(_with_protected(share, protected) for share in shares)
    if shares and spec.guest_folder:
        shares = (msgspec.structs.replace(shares[0], guest=spec.guest_folder), *shares[1:])
    # A cluster's or a remote client's job works on a copy, which must not fill the node's disk.
    if shares and (spec.directory_id or spec.guest_folder):
        first = msgspec.structs.replace(
            shares[0], free_bytes_min=_FREE_BYTES_MIN, has_quota=spec.is_tenant
        )
        shares = (first, *shares[1:])
    gateway_port = gateway_address.port if gateway_address else 0
    proxy_ports, proxy = network.proxy_settings(gateway_port) if network else ([], {})
    services = Services(
        gateway=str(gateway_address.socket) if gateway_address else "",
        gateway_ports=owner_ports,
        guest_api=sockets.get(API_VARIABLE, ""),
        reports=sockets.get(REPORT_VARIABLE, ""),
        proxy=proxy.pop(NETWORK_VARIABLE, ""),
    )
    # The host's PATH does not describe the image.
    names = {*VARIABLES} - {"PATH"} | {*confinement.env}
    passed = {name: value for name, value in environ.items() if name in names}
    passed = dict(confinement.blank_keys(passed, network))
    if spec.tty and "TERM" not in confinement.env:
        passed["TERM"] = "xterm"  # The image may not describe the host's terminal.
    writable = [share.guest for share in shares if not share.read_only]
    process = resolve_process(prepared.image, _command(prepared.image, spec), spec.user, writable)
    account, directory = process.account, process.directory or (shares[0].guest if shares else "/")
    variables = process_variables(prepared.image, account, passed, confinement.env)
    if TOOL_SEARCH_VARIABLE in dict(spec.guest_env):  # The gateway's value is only a default.
        gateway.pop(TOOL_SEARCH_VARIABLE, None)
    variables |= {**dict(spec.guest_env), **gateway, **proxy, "PWD": directory}
    command = GuestCommand(
        argv=process.argv,
        environ=variables | _guest_api_variables(variables, services),
        cwd=directory,
        uid=account.uid,
        gid=account.gid,
        groups=account.groups,
        memory_max_bytes=spec.memory_max_bytes,
        gateway_port=gateway_port,
        proxy_ports=tuple(proxy_ports),
        has_terminal=spec.tty,
    )
    runner_spec = RunnerSpec(
        machine=prepared.machine,
        sandbox=prepared.sandbox,
        command=command,
        shares=shares,
        services=services,
        listeners=listeners,
        disk=str(disk.absolute()),
        base_cache=str(vm_directory() / "directories"),
        warnings=() if spec.sandbox else process.warnings,
        template=prepared.template,
        checkpoint="" if checkpoint is None else str(checkpoint.absolute()),
    )
    packages = (Path(PACKAGE_DIRECTORY).parent, Path(msgspec.__file__).parents[1])
    return VmLaunch(
        argv=(sys.executable, "-I", "-S", "-c", _RUNNER, *map(str, packages)),
        environ={name: value for name, value in os.environ.items() if _is_for_runner(name)},
        runner_spec=encode_json(Launch(runner_spec, is_dormant=is_dormant)),
        memory_max=(prepared.machine.memory_mib + MONITOR_MIB) << 20,
    )


def _is_for_runner(name: str) -> bool:
    """Selects the variables that Python and the write-back need, and the daemon's mark."""
    return name in {
        "LD_LIBRARY_PATH",
        "LANG",
        "LC_ALL",
        "LC_CTYPE",
        "MAXWELL_NODE_MARK",
        *GIT_VARIABLES,
    }


def _guest_api_variables(variables: Mapping[str, str], services: Services) -> dict[str, str]:
    python_path = filter(None, (variables.get("PYTHONPATH"), f"{GUEST_RUNTIME}/lib"))
    found = {
        "PATH": f"{GUEST_RUNTIME}/bin:{variables['PATH']}",
        "PYTHONPATH": ":".join(python_path),
        API_VARIABLE: f"{GUEST_RUNTIME}/api.sock",
    }
    return found | ({REPORT_VARIABLE: f"{GUEST_RUNTIME}/results.sock"} if services.reports else {})
