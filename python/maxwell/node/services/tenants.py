"""Enforces the operator's limits on the VMs of tenants: clients that hold only a grant.

`maxwell.node.http.grant_auth` has already rejected the settings that refer to host resources.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.schema import VM_BYTES_MIN, tenant_disk_bytes
from maxwell.config.task_images import varies_by_task
from maxwell.errors import ConfigError, VmError
from maxwell.market.grants.token import grant_of
from maxwell.records.api.sandbox_label import LABEL
from maxwell.units import format_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from pathlib import Path

    from maxwell.config import AssignedJob, JobRequest, NodeConfig, ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.market.grants.token import Grant

IMAGE_HINT: Final = "omit --image, or ask the node's owner which images are available"
PAUSED_BYTES_MIN: Final = 512 << 20
"""The least disk that a paused sandbox counts for, because each also has processes on the host."""


def prepare_with_tenant_checks(
    node: NodeConfig,
    prepare: Callable[[Sequence[ProcessConfig], Path], dict[str, PreparedWorkload]],
    processes: Sequence[ProcessConfig],
    base: Path,
) -> dict[str, PreparedWorkload]:
    """Calls `check_tenant_vm` and then `prepare`, so that a rejected VM builds no template."""
    for process in processes:
        if process.is_tenant:
            from maxwell.runtimes.vm.monitors.selection import select_backend

            backend = select_backend(emulate=process.emulate)
            check_tenant_vm(node, process, is_emulated=backend.is_emulated)
    try:
        for process in processes:
            if process.is_tenant:
                _check_image(process)
        return prepare(processes, base)
    except VmError as error:
        if error.code in {"MX2102", "MX2103"} and any(process.is_tenant for process in processes):
            error.hint = IMAGE_HINT
        raise


def check_tenant_vm(node: NodeConfig, process: ProcessConfig, *, is_emulated: bool) -> None:
    """Checks a tenant's VM against the node's settings, which may have changed in a restart.

    Raises:
        MaxwellError: MX2108 if it must not be emulated; MX1006 or MX1009 if it exceeds a limit.
    """
    check_tenant_capacity(node, process, (), {})
    _check_hosts(node, process)
    if is_emulated and not node.allow_emulated_tenants:
        remove = "omit --emulate, or " if process.emulate else ""
        raise VmError(
            "this node does not run a grant holder's commands under emulation, which isolates "
            "less than KVM",
            code="MX2108",
            hint=f"{remove}ask the node's owner to enable KVM or to use `maxwell up "
            "--allow-emulated-tenants`",
        )


def check_tenant_capacity(
    node: NodeConfig,
    process: ProcessConfig,
    active: Iterable[ProcessConfig],
    paused: Mapping[str, int],
) -> None:
    """Checks that a VM and its grant's `active` VMs fit the limits; raises `ConfigError`."""
    grant = grant_of(process.account)
    # Jobs with an `index` are skipped, because their batch already counts for all of its `_copies`.
    others = [p for p in active if p.is_tenant and not p.index and grant_of(p.account) == grant]
    _check_ports(node, process, others)
    disk_bytes = tenant_disk_bytes(node)
    for resource, limit in (("memory", node.tenant_memory_max_bytes), ("disk", disk_bytes)):
        used = sum(_reserved_bytes(other)[resource] for other in others if other.name not in paused)
        used += sum(paused.values()) if resource == "disk" else 0
        needed = _reserved_bytes(process)[resource]
        if used + needed > limit:
            in_use = f", of which {format_bytes(used)} is in use" if used else ""
            advice = f"lower --{resource}-max or --parallel, wait for other jobs to exit"
            if process.sandbox is not None:
                advice = "pause or kill another sandbox" if used else "use a smaller sandbox"
            raise ConfigError(
                f"{resource}_max: the job needs {format_bytes(needed)}, but the VMs of one grant "
                f"are limited to {format_bytes(limit)}{in_use}",
                code="MX1006",
                hint=f"{advice}, or ask "
                f"the node's owner to raise `maxwell up --tenant-{resource}-max`",
            )


def paused_bytes(engine: AuctionEngine, process: JobRequest) -> dict[str, int]:
    """Returns the space of the other sandboxes of a process's grant that are not in memory."""
    sizes: dict[str, int] = {}
    for entry in engine.processes.current.values():
        if (vm := entry.vm) is None or vm.disk is None or not entry.job.is_paused_by_user:
            continue
        is_own = entry.config.is_tenant and grant_of(entry.config.account) == grant_of(
            process.account
        )
        is_at_rest = not entry.placed or vm.is_on_disk or (vm.starts_dormant and not vm.state)
        if is_own and is_at_rest and entry.name != process.name:
            from maxwell.runtimes.vm.kept_disks import allocated_bytes

            sizes[entry.name] = max(
                PAUSED_BYTES_MIN, allocated_bytes(vm.checkpoint or vm.disk.path)
            )
    return sizes


def with_permitted_hosts(node: NodeConfig, process: ProcessConfig) -> ProcessConfig:
    """Closes the hosts that a sandbox had from `tenant_hosts` in an earlier boot, if removed."""
    from maxwell.util.host_port import narrow_allowlist

    if process.sandbox is None or not (process.is_tenant or LABEL in process.sandbox.labels):
        return process
    return replace(process, allow_hosts=narrow_allowlist(process.allow_hosts, node.tenant_hosts))


def tenant_environment(grant: Grant, process: ProcessConfig) -> dict[str, str]:
    """Returns the host-side environment of a tenant's VM.

    The model gateway gets the node's provider settings only if the operator set a spending limit on
    the grant. Later blocks of the token do not count, because the holder can append those.

    Raises:
        ConfigError: MX1009 if the process sets `spend_max` but cannot call models.
    """
    if grant.blocks[0].cost_microusd is not None and (providers := provider_environment()):
        return providers
    if process.spend_max_microusd is not None:
        raise ConfigError(
            "spend_max: this grant cannot pay for model calls",
            code="MX1009",
            hint="ask the node's owner to start the node with a provider's API key, and to issue a "
            "grant with `maxwell grant new --spend-max`",
        )
    return {}


def provider_environment(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Returns the provider settings of the node or a job, and none of its other variables."""
    from maxwell.gateway.shared import tariff_file
    from maxwell.gateway.shared.environment import is_set_up, with_providers

    if not is_set_up(environ):
        return {}
    tariff = {tariff_file.VARIABLE: str(tariff_file.tariff_file(environ))}
    return with_providers(tariff, environ)


def _check_image(process: AssignedJob) -> None:
    """Reports the image of another tenant as missing."""
    from maxwell.runtimes.vm.images.job_images import permitted_reference

    if not varies_by_task(process.image):  # Otherwise, each task's image is checked.
        permitted_reference(process)


def _copies(process: JobRequest) -> int:
    """Returns how many of a job's VMs can run at once, which is several only for a batch."""
    return min(process.count, process.parallel or 1)


def _check_ports(node: NodeConfig, process: ProcessConfig, others: list[ProcessConfig]) -> None:
    if not process.publish:
        return
    if not (limit := node.tenant_ports_max):
        raise ConfigError(
            "publish: this node does not let grant holders publish ports",
            code="MX1009",
            hint="ask the node's owner to allow it with `maxwell up --tenant-ports-max`",
        )
    for mapping in process.publish:
        if mapping.host_port:
            raise ConfigError(
                f"publish: a grant holder cannot choose host port {mapping.host_port}",
                code="MX1009",
                hint=f"use --publish {mapping.port}; `maxwell ps` shows the port that it gets",
            )
    total = sum(_copies(job) * len(job.publish) for job in (process, *others))
    if total > limit:
        raise ConfigError(
            f"publish: the grant's VMs would publish {total} ports, but are limited to {limit}",
            code="MX1006",
            hint="wait for other jobs to exit, or ask the node's owner to raise `maxwell up "
            "--tenant-ports-max`",
        )


def _reserved_bytes(process: JobRequest) -> dict[str, int]:
    copies = _copies(process)
    return {
        "memory": copies * max(process.memory_max_bytes, VM_BYTES_MIN),
        "disk": copies * process.disk_max_bytes,
    }


def _check_hosts(node: NodeConfig, process: JobRequest) -> None:
    from maxwell.util.host_port import covers, parse_allowlist

    permitted = parse_allowlist(node.tenant_hosts)
    for endpoint in parse_allowlist(process.allow_hosts):
        if not any(covers(entry, endpoint) for entry in permitted):
            raise ConfigError(
                f"allow_hosts: this node does not let grant holders connect to {endpoint}",
                code="MX1009",
                hint="ask the node's owner to add it with `maxwell up --tenant-host`",
            )
