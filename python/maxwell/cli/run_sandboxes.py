"""Checks the settings of `maxwell run --sandboxes`."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

import click

from maxwell.cli.options.job import check_values
from maxwell.cli.options.workload_argument import HintedUsage, is_command_target, is_fleet
from maxwell.config.job_rules import is_enabled
from maxwell.runs.sandboxes import RunSandboxes

if TYPE_CHECKING:
    from maxwell.cli.options.output_flags import Settings


def prepare_sandboxes(sandboxes: RunSandboxes, settings: Settings) -> None:
    """Fetches the guest kernel; raises `MaxwellError` if no sandbox could start."""
    from maxwell.cli.ui.step_progress import step_progress
    from maxwell.executor.confine.network import NetworkPolicy
    from maxwell.executor.confine.probe import checked_bubblewrap
    from maxwell.vm.images.boot_files import boot_files
    from maxwell.vm.images.tools import require_x86_64
    from maxwell.vm.monitors.selection import select_backend

    require_x86_64("--sandboxes, which starts VMs,", "use an x86-64 machine")
    if sandboxes.hosts:
        NetworkPolicy(sandboxes.hosts, os.environ)  # Rejects the hosts of model providers.
    checked_bubblewrap()
    with step_progress(settings) as progress:
        select_backend(emulate=False, progress=progress)
        boot_files(progress)


def take_sandbox_options(target: str, options: dict[str, Any]) -> RunSandboxes | None:
    """Removes the endpoint's options from a job's. A confined job also keeps its hosts."""
    if not options.pop("sandboxes"):
        return None
    is_command = is_command_target(click.get_current_context(), target, options["args"])
    if not (is_command or target.endswith(".py")):
        kind = "a fleet file" if is_fleet(target) else "a Wasm module"
        raise HintedUsage(
            f"--sandboxes cannot be used with {kind}",
            "put a command after `--`; a fleet's commands get sandboxes from `maxwell up --e2b`",
        )
    hosts: tuple[str, ...] = options["allow_hosts"]
    check_values({"allow_hosts": list(hosts)})
    if is_command and not is_enabled(options, "confine"):
        options["allow_hosts"] = ()
    return RunSandboxes(hosts)
