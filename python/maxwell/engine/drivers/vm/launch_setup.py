"""Prepares a VM and its runner, the same way in every mode.

`maxwell.runtimes.vm` is imported on demand, so that a daemon without VMs does not load it.

A VM is *admitted* when it is submitted: `prepare_machine` finds its image and template, or
`admit_without_image` puts that off. At its start come `open_vm_services` and `runner_launch`.
"""

from __future__ import annotations

import os
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.task_images import varies_by_task
from maxwell.engine.core.prepared_workload import NO_MODULE, AdmittedVm, PreparedWorkload
from maxwell.engine.core.vm_status import VmStatus
from maxwell.engine.drivers.process.launch_setup import (
    LaunchSpec,
    launch_config,
    listeners_of,
    open_services,
    protected_tests,
)
from maxwell.gateway.shared.environment import gateway_key

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping

    from maxwell.config import JobRequest, ProcessConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.gateway_manager import GatewayManager
    from maxwell.engine.drivers.process.launch_setup import HostServices
    from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement
    from maxwell.runtimes.vm.launch import PreparedVm

UNKNOWN_DIGEST: Final = "sha256:" + "0" * 64
"""The digest of a VM whose image is looked up or pulled when its turn comes."""


def check_secrets(spec: ProcessConfig, cwd: str) -> None:
    """Checks a VM's working directory with `check_ignored_secrets`, unless its sender has."""
    from maxwell.runtimes.ignored_secrets import check_ignored_secrets

    if spec.directory_id or spec.guest_folder or spec.is_tenant:
        return
    cwd = os.path.realpath(cwd)
    if spec.sandbox is not None or cwd == "/":  # Nothing of this machine is copied.
        return
    named = {os.path.realpath(entry.host) for entry in spec.dirs}
    check_ignored_secrets(
        Path(cwd),
        spec.exclude,
        is_omitted=lambda entry: os.path.join(cwd, entry.path) in named,
        masked_files=spec.env_files,
    )


def prepare_machine(
    spec: ProcessConfig, *, vcpus: int, cwd: str, progress: Callable[[str], None]
) -> PreparedVm:
    """Finds or builds a VM's image and template. May take minutes.

    Raises:
        MaxwellError: the VM cannot run on this host.
    """
    from maxwell.runtimes.vm.kept_disks import expire_disks
    from maxwell.runtimes.vm.launch import prepare_vm

    expire_disks()
    return prepare_vm(spec, vcpus=vcpus, cwd=cwd, progress=progress)


@contextmanager
def pulled_image(
    spec: ProcessConfig, *, cwd: str, progress: Callable[[str], None]
) -> Generator[ProcessConfig]:
    """Pulls a registry's image if it is missing, holds it, and yields the job with its digest."""
    from maxwell.runtimes.vm.images.job_images import may_pull, obtain_job_image
    from maxwell.runtimes.vm.images.staging import without_repeats
    from maxwell.runtimes.vm.launch import check_host

    if not may_pull(spec):
        yield spec
        return
    check_host(spec, cwd=cwd, progress=progress)  # Fails before a long download.
    image, hold = obtain_job_image(spec, without_repeats(progress))
    with hold:
        yield replace(spec, image=image.digest)


def lacks_image(spec: ProcessConfig) -> bool:
    """Returns whether a VM's image depends on its task, or has yet to be pulled."""
    from maxwell.runtimes.vm.images.job_images import may_pull
    from maxwell.runtimes.vm.images.store import find_image

    return varies_by_task(spec.image) or (may_pull(spec) and find_image(spec.image) is None)


def admit_without_image(
    spec: ProcessConfig, *, cwd: str, progress: Callable[[str], None]
) -> PreparedWorkload:
    """Checks all of a VM but its image; raises a `MaxwellError` if it cannot run on this host."""
    from maxwell.runtimes.vm.images.boot_files import boot_files
    from maxwell.runtimes.vm.launch import check_host

    plan = check_host(spec, cwd=cwd, progress=progress)
    boot_files(progress)
    backend = AdmittedVm(plan.backend.description, plan.backend.is_emulated)
    return admitted_image(UNKNOWN_DIGEST, backend)


def verify_checkpoint(spec: JobRequest, checkpoint: Path) -> PreparedVm:
    """Checks that a checkpoint can be restored on this host. Reads all of its files.

    Raises:
        VmError: MX2105 if it is corrupt, MX2106 if it is incompatible, MX2102 without its image.
    """
    from maxwell.runtimes.vm.launch import prepare_restore

    return prepare_restore(checkpoint, spec)


def has_manifest(checkpoint: Path) -> bool:
    """Returns whether a checkpoint is complete and has not been used."""
    from maxwell.runtimes.vm.checkpoint import MANIFEST

    return (checkpoint / MANIFEST).exists()


def admitted_machine(prepared: PreparedVm) -> PreparedWorkload:
    machine = prepared.machine
    dumped_bytes = machine.memory_mib << 20 if machine.backend.monitor == "firecracker" else 0
    backend = AdmittedVm(machine.backend.description, machine.backend.is_emulated, dumped_bytes)
    return admitted_image(machine.image_digest, backend)


def admitted_image(digest: str, backend: AdmittedVm) -> PreparedWorkload:
    return PreparedWorkload(path=Path(), digest=digest, artifact=Path(), info=NO_MODULE, vm=backend)


def add_vm_status(entry: ProcessEntry) -> None:
    """Implements `Driver.register` for a VM."""
    if (vm := entry.admitted.vm) is not None:
        image = entry.config.image or "default"
        entry.vm = VmStatus(backend=vm.backend, is_emulated=vm.is_emulated, image=image)


def open_vm_services(
    entry: ProcessEntry,
    calls: GatewayManager | None,
    environ: Mapping[str, str],
    *,
    cwd: str,
    confinement: Confinement | None,
) -> HostServices:
    """Calls `open_services`. A restored guest's gateway accepts the key that the guest has.

    Raises:
        MaxwellError: the checkpoint is corrupt, or a limit cannot be enforced.
    """
    if (vm := entry.vm) is not None and vm.checkpoint is not None:
        from maxwell.runtimes.vm.checkpoint import read_manifest

        command = read_manifest(vm.checkpoint).command
        vm.gateway_key, vm.gateway_port = gateway_key(command.environ), command.gateway_port
    config = launch_config(entry)
    return open_services(entry, config, calls, environ, cwd=cwd, confinement=confinement)


def _owner_ports(entry: ProcessEntry) -> tuple[int, ...]:
    """Returns the gateway's ports as a sandbox's job sees them. A restored VM has an old one."""
    if entry.config.sandbox is None or entry.calls is None:
        return ()
    owner = entry.owner
    if owner is not None and owner.vm is not None and owner.vm.gateway_port:
        return entry.calls.gateway.port, owner.vm.gateway_port
    return (entry.calls.gateway.port,)


def runner_launch(
    entry: ProcessEntry,
    prepared: PreparedVm,
    services: HostServices,
    *,
    cwd: str,
    confinement: Confinement | None,
    disk: Path,
) -> LaunchSpec:
    """Returns the runner to execute. Lists every shared file, and may run on any thread.

    Raises:
        MaxwellError: a directory cannot be shared.
    """
    from maxwell.runtimes.vm.launch import wrap

    assert entry.vm is not None, "BUG: process is not a VM; please report"
    assert confinement is not None, "BUG: VM is not confined; please report"
    launch = wrap(
        prepared,
        launch_config(entry),
        environ=services.environ,
        cwd=cwd,
        confinement=confinement,
        gateway_address=None if entry.calls is None else entry.calls.address,
        network=services.network,
        sockets=services.sockets,
        checkpoint=entry.vm.checkpoint,
        is_dormant=entry.vm.starts_dormant,
        owner_ports=_owner_ports(entry),
        protected=protected_tests(entry),
        disk=disk,
        listeners=listeners_of(entry),
    )
    return LaunchSpec(launch.argv, launch.environ, launch.memory_max, launch.runner_spec)
