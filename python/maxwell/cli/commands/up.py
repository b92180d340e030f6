"""`maxwell up`: starts the node daemon.

An energy limit comes from its flag, or else NODE.toml, or else the node's last start. A *tenant* is
a remote holder of a grant. The hidden flags serve *private* nodes, which last for only one run.
"""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.options.help_layout import Command, options_under
from maxwell.cli.options.image_cache import image_cache_option
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.systemd_grafana_export import is_journal, service_options
from maxwell.cli.ui.console import print_note
from maxwell.cli.ui.logging_setup import start_logging

if TYPE_CHECKING:
    from maxwell.config import FleetConfig, NodeConfig
    from maxwell.node.e2b.settings import E2bSettings
    from maxwell.node.http.bind_address import BindAddress

_SCHEDULING: Final = "Scheduling"
_NETWORK: Final = "Network and cluster"
_TENANTS: Final = "Grant holders"
_STATE: Final = "State and records"
_scheduling_option = options_under(_SCHEDULING)
_network_option = options_under(_NETWORK)
_tenant_option = options_under(_TENANTS)
_state_option = options_under(_STATE)


@click.command(cls=Command, headings=(_SCHEDULING, _NETWORK, _TENANTS, _STATE))
@click.argument("file", required=False, type=click.Path(path_type=Path), metavar="[NODE.toml]")
@_scheduling_option(
    "--power",
    metavar="POWER",
    help="Power cap, such as 12W. The node keeps it or --budget for later starts, until you pass "
    "`unlimited`.  [default: enough for all cells, GPUs and memory]",
)
@_scheduling_option(
    "--budget",
    metavar="ENERGY",
    help="Total energy budget to use instead of a power cap, such as 500J.",
)
@_scheduling_option(
    "--model-power",
    metavar="POWER",
    help="Cap on the estimated average power of model calls, such as 2kW. Calls are delayed to "
    "stay under it. The node keeps it for later starts, until you pass `unlimited`.",
)
@_scheduling_option(
    "--cells",
    type=click.IntRange(1),
    metavar="N",
    help="Number of CPU cores to run workloads on.  [default: all]",
)
@_scheduling_option(
    "--scheduler",
    type=click.Choice(["freezer", "kernel"]),
    help="How to schedule Linux commands and VMs: by freezing them from user space, or inside the "
    "kernel, which requires root and sched_ext.  [default: freezer]",
)
@_state_option(
    "--state",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="State directory. Clients select it with --node.  [default: "
    "$XDG_STATE_HOME/maxwell/node, else ~/.local/state/maxwell/node]",
)
@_network_option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=7654,
    metavar="N",
    help="Local web UI port; 0 picks a free port.",
)
@_network_option(
    "--no-web-ui",
    "no_page",
    is_flag=True,
    help="Disable the local web UI port.",
)
@_network_option(
    "--http",
    "http_address",
    metavar="ADDRESS",
    help="Accept remote clients over HTTPS with token authentication. Use HOST:PORT, or a port "
    "such as 7654 to listen on all addresses.",
)
@_network_option(
    "--e2b",
    "e2b_address",
    metavar="[HOST:]PORT",
    help="Serve sandboxes to E2B's SDKs on this port of 127.0.0.1, or over HTTPS on HOST. The "
    "client's variables are written to e2b.env in the state directory.",
)
@_network_option(
    "--tls-cert",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="PEM certificate chain for --http and --e2b.  [default: a self-signed certificate]",
)
@_network_option(
    "--tls-key",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Private key for --tls-cert.",
)
@image_cache_option
@_tenant_option(
    "--allow-emulated-tenants",
    is_flag=True,
    help="Let remote grant holders run VMs under emulation, which isolates less than KVM.",
)
@_tenant_option(
    "--allow-tenant-builds",
    is_flag=True,
    help="Let grant holders build templates and save snapshots through --e2b.",
)
@_tenant_option(
    "--tenant-memory-max",
    metavar="SIZE",
    help="Limit on the total --memory-max of the VMs that one grant's remote holders run; 0B "
    "rejects them all.  [default: 2GiB]",
)
@_tenant_option(
    "--tenant-disk-max",
    metavar="SIZE",
    help="Limit on the total --disk-max of those VMs.  [default: 40 times --tenant-memory-max]",
)
@_tenant_option(
    "--tenant-host",
    "tenant_hosts",
    multiple=True,
    metavar="NAME[:PORT]",
    help="Let remote grant holders pass this host to --allow-host, and sandboxes connect to "
    "it. Accepts '*.DOMAIN', and '*' for all public hosts.  [default: none]",
)
@_tenant_option(
    "--tenant-ports-max",
    type=int,
    metavar="N",
    help="Let the VMs of one grant --publish up to N ports in total, on host ports that the node "
    "chooses.  [default: 0]",
)
@_state_option(
    "--usage-days",
    type=click.IntRange(1),
    default=400,
    metavar="N",
    help="Days of usage history to retain for `maxwell report`.",
)
@_network_option(
    "--join",
    metavar="BUNDLE|URL",
    envvar="MAXWELL_JOIN",
    help="Join a cluster with a bundle from `maxwell cluster init`, or through your own NATS "
    "server, such as nats://host:4222.  [default: MAXWELL_JOIN]",
)
@_network_option(
    "--name",
    metavar="NAME",
    help="Name of this node in the cluster.  [default: the bundle's, or generated]",
)
@service_options
@_state_option(
    "--keep",
    default="1 GiB",
    metavar="SIZE",
    help="Size limit for retained audit records and, separately, for logs of exited processes.",
)
@_state_option(
    "--keep-days",
    type=click.IntRange(1),
    default=90,
    metavar="N",
    help="Days to retain audit records and logs.",
)
@click.option(
    "--cancel-batches", is_flag=True, hidden=True, help="Cancel batches at boot and at shutdown."
)
@click.option(
    "--runtime",
    type=click.Path(path_type=Path),
    hidden=True,
    help="Keep the socket and tokens here, and store no secret variables.",
)
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    file: Path | None,
    power: str | None,
    budget: str | None,
    model_power: str | None,
    cells: int | None,
    scheduler: str | None,
    state: Path | None,
    port: int,
    no_page: bool,
    http_address: str | None,
    e2b_address: str | None,
    tls_cert: Path | None,
    tls_key: Path | None,
    image_cache_max: str | None,
    allow_emulated_tenants: bool,
    allow_tenant_builds: bool,
    tenant_memory_max: str | None,
    tenant_disk_max: str | None,
    tenant_hosts: tuple[str, ...],
    tenant_ports_max: int | None,
    usage_days: int,
    join: str | None,
    name: str | None,
    keep: str,
    keep_days: int,
    cancel_batches: bool,
    runtime: Path | None,
) -> int:
    """Start a node, the daemon that runs submitted jobs.

    The daemon runs in the foreground until Ctrl-C or SIGTERM. Submit jobs with `maxwell submit`,
    and manage them with `ps`, `top`, `logs`, `fund` and `kill`. Accounts and restartable jobs
    persist across restarts.

    NODE.toml configures the node's power cap and cores, and the outbound request rules, models and
    rewards that jobs can use. Command-line options override the file.

    With --http, the daemon prints the address that remote clients connect to.

    \b
    Examples:
      maxwell up --power 12W
      maxwell up node.toml --http 7654
      maxwell up --e2b 7655
      maxwell up --join maxwell-cluster/box-1
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    start_logging(settings)
    if power is not None and budget is not None:
        raise click.UsageError("--power and --budget are mutually exclusive")
    from msgspec.structs import replace

    from maxwell.cli.kept_limits import with_kept_limits
    from maxwell.energy.core_power import MODELLED_INTERVAL_PPM, CorePower, set_node_core_power
    from maxwell.energy.stored_core_power import load_core_power
    from maxwell.node.http.bind_address import parse_bind_address
    from maxwell.node.http.listeners import Listeners
    from maxwell.node.main_loop import Daemon
    from maxwell.records.api.auth_token import load_or_create_token
    from maxwell.records.api.state_dir import (
        CORE_POWER_FILE,
        E2B_ENV_FILE,
        StateDirectory,
        default_state_dir,
    )
    from maxwell.records.segments import DAY_NS, RetentionPolicy
    from maxwell.runtimes.vm.images.cache_limit import set_limit
    from maxwell.units import parse_bytes

    set_limit(image_cache_max)
    if (tls_cert is None) != (tls_key is None):
        raise click.UsageError("--tls-cert and --tls-key must be used together")
    e2b_host, has_host, _ = (e2b_address or "").rpartition(":")
    is_e2b_remote = has_host and e2b_host.lower() not in {"127.0.0.1", "localhost"}
    if tls_cert is not None and http_address is None and not is_e2b_remote:
        raise click.UsageError(
            "--tls-cert requires --http, or --e2b with a host for remote clients"
        )
    if allow_tenant_builds and e2b_address is None:
        raise click.UsageError("--allow-tenant-builds requires --e2b")
    cluster = None if join is None else _cluster(join, name or "", state or default_state_dir())
    overrides = {
        "power": None if power == "unlimited" else power,
        "budget": budget,
        "model_power": None if model_power == "unlimited" else model_power,
        "cells": cells,
        "scheduler": scheduler,
        "allow_emulated_tenants": allow_emulated_tenants or None,
        "tenant_memory_max": tenant_memory_max,
        "tenant_disk_max": tenant_disk_max,
        "tenant_hosts": list(tenant_hosts) or None,
        "tenant_ports_max": tenant_ports_max,
    }
    fleet = _read_file(file, {key: value for key, value in overrides.items() if value is not None})
    listeners = Listeners(
        None if no_page else port,
        None if http_address is None else parse_bind_address(http_address),
        None if tls_cert is None or tls_key is None else (tls_cert, tls_key),
        None
        if e2b_address is None
        else _e2b(
            e2b_address, fleet.node, allow_tenant_builds, settings, is_private=cancel_batches
        ),
    )
    state_dir = StateDirectory(state or default_state_dir(), runtime)
    with closing(state_dir), ExitStack() as stack:
        if cluster:
            from maxwell.cluster.jobs.tree_pool import JOBS_DIR, enable_overlays
            from maxwell.util.clock import SYSTEM_CLOCK

            cluster["may_mount"] = enable_overlays(
                state_dir.path / JOBS_DIR, SYSTEM_CLOCK.boot_id()
            )
        if not cancel_batches:  # That flag marks a private node, whose owner always gives limits.
            limits = {"power": power, "budget": budget, "model_power": model_power}
            given = [option for option, value in limits.items() if value is not None]
            fleet = replace(fleet, node=with_kept_limits(fleet.node, state_dir.path, given))
        is_new = not state_dir.database.exists()
        core_power = load_core_power(state_dir.path / CORE_POWER_FILE, is_new_node=is_new)
        if fleet.node.core_power_mw is not None:
            core_power = CorePower(fleet.node.core_power_mw, MODELLED_INTERVAL_PPM, "given")
        set_node_core_power(core_power)

        def ready(url: str | None) -> None:
            if settings.quiet:
                return
            print_note(
                f"maxwell: node ready: {_describe_limits(server.config)}; state directory: "
                f"{state_dir.path}"
            )
            if listeners.e2b_url:
                variables = state_dir.runtime / E2B_ENV_FILE
                print_note(f"maxwell: E2B endpoint: {listeners.e2b_url}; variables: {variables}")
            if is_journal():
                return  # Keep tokens out of the systemd journal.
            if url is not None:
                print_note(f"maxwell: web UI: {url}")
            remote = listeners.address(load_or_create_token(state_dir.token))
            if remote is not None:
                print_note("maxwell: to connect from another machine, run this there:")
                # Do not wrap this line: users copy it.
                sys.stderr.write(f"export MAXWELL_NODE='{remote.full_url}'\n")
            hint = "" if state is None else f" --node {state_dir.path}"
            print_note(f"maxwell: submit jobs with `maxwell submit{hint} …`; press Ctrl-C to stop")

        retention = RetentionPolicy(
            total_bytes=parse_bytes(keep, what="--keep"), age_ns=keep_days * DAY_NS
        )
        if cluster and cluster["bundle"]:
            _start_nats(str(cluster["bundle"]), state_dir.path, stack)
        server = Daemon(
            fleet.node,
            state_dir,
            file_config=fleet,
            listeners=listeners,
            on_ready=ready,
            usage_days=usage_days,
            audit_retention=retention,
            log_retention=retention,
            cluster=cluster,
            cancels_batches=cancel_batches,
        )
        server.run(Path.cwd())
    return 0


def _e2b(
    text: str, node: NodeConfig, allows_builds: bool, settings: Settings, *, is_private: bool
) -> tuple[BindAddress, E2bSettings]:
    """Returns the address and settings of the endpoint that serves sandboxes to E2B's SDKs."""
    from maxwell.config.schema import tenant_disk_bytes
    from maxwell.node.e2b.settings import E2bSettings
    from maxwell.node.http.bind_address import parse_bind_address
    from maxwell.runtimes.vm.images.tools import require_x86_64

    require_x86_64("--e2b, whose sandboxes are VMs,", "omit --e2b, or use an x86-64 node")
    return parse_bind_address(text if ":" in text else f"127.0.0.1:{text}"), E2bSettings(
        hosts=node.tenant_hosts,
        cores_max=min(node.cells, len(os.sched_getaffinity(0))),
        allows_tenant_ports=node.tenant_ports_max > 0,
        allows_tenant_builds=allows_builds,
        is_quiet=settings.quiet,
        is_private=is_private,
        tenant_disk_bytes=tenant_disk_bytes(node),
    )


def _cluster(url: str, name: str, state: Path) -> dict[str, object]:
    """Returns the cluster settings.

    Raises:
        ConfigError: MX1000 if the bundle, URL or node name is invalid.
    """
    from maxwell.cluster.transport.bundle import ENV_KEY_FILE, load_bundle
    from maxwell.cluster.transport.env_keys import take_key_file
    from maxwell.cluster.transport.join_option_validation import check_join

    if bundle := load_bundle(url) if os.path.exists(url) else None:
        url, name = bundle.url, name or bundle.manifest.name
    check_join(url, name, bundle)
    os.environ.pop("MAXWELL_JOIN", None)  # Jobs must not inherit the URL's password.
    return {
        "url": url,
        "name": name,
        "state": str(state.absolute()),
        "env_key_file": take_key_file(str(bundle.path / ENV_KEY_FILE) if bundle else ""),
        "bundle": str(bundle.path) if bundle else "",
    }


def _start_nats(directory: str, state: Path, stack: ExitStack) -> None:
    """Runs the bundle's NATS server, if it has one, until `stack` closes."""
    from maxwell.cluster.transport.bundle import load_bundle
    from maxwell.cluster.transport.bundle_server import BundleServer

    if (bundle := load_bundle(directory)).server:
        stack.enter_context(closing(BundleServer(bundle, bundle.server, state))).start()


def _read_file(file: Path | None, overrides: dict[str, object]) -> FleetConfig:
    if file is not None:
        from maxwell.config.parse import load_fleet

        return load_fleet(file, node_overrides=overrides, use="node")
    from maxwell.config import FleetConfig, parse_node
    from maxwell.config.table_reader import Source

    # Unless `cells` counts as overridden, it is lowered to the number of CPUs that are available.
    node = parse_node(
        overrides, source=Source("command line"), overridden=overrides.keys() - {"cells"}
    )
    return FleetConfig(node=node, accounts=(), processes=(), base_dir=Path.cwd())


def _describe_limits(config: NodeConfig) -> str:
    from maxwell.units import format_energy, format_power

    noun = "core" if config.cells == 1 else "cores"
    if config.scheduler == "kernel":
        noun += " (kernel scheduler)"
    if config.power_mw is None:
        return f"{config.cells} {noun}, a budget of {format_energy(config.budget_uj or 0)}"
    return f"{config.cells} {noun}, at most {format_power(config.power_mw)}"
