"""Checks the settings of `maxwell run --sandboxes`."""

from __future__ import annotations

from typing import Any

import click

from maxwell.batch.runs.sandboxes import RunSandboxes
from maxwell.cli.options.workload_argument import HintedUsage, is_command_target, is_fleet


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
    return RunSandboxes.take(options, is_command=is_command)
