"""`maxwell run --tasks` and `--sandboxes`: `maxwell submit --wait` on a private node."""

from __future__ import annotations

import sys
from contextlib import nullcontext, redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from maxwell.batch.runs.launch import NewRun, RunOptions
from maxwell.batch.runs.sandboxes import RunSandboxes
from maxwell.cli.commands.submit import build_work, send_work
from maxwell.cli.options.help_layout import HintedUsage
from maxwell.cli.options.workload_argument import is_command_target, is_fleet
from maxwell.cli.ui.console import print_json
from maxwell.cli.ui.run_notices import RunNotices
from maxwell.config import process_name
from maxwell.records.api.node_address import PRIVATE_NODE
from maxwell.units import parse_energy_uj

if TYPE_CHECKING:
    from maxwell.cli.options.output_flags import Settings


def run_on_private_node(context: click.Context, job: dict[str, Any], settings: Settings) -> int:
    """Runs the job that the flags in `job` describe, and returns the exit code."""
    flags = context.params
    target, json = flags["target"], flags["json"]
    if job["restart"] == "always":
        raise click.UsageError("--restart always cannot be used with `maxwell run`")
    job |= {"args": flags["args"], "deadline": flags["duration"]}
    job["name"] = job["name"] or process_name(Path(target).name)
    if job["tasks"] is None:
        job["cores"] = job["cores"] or "all"
    if flags["budget"] is not None:
        _apply_budget(flags["budget"], job)
    sandboxes = _take_sandboxes(context, target, job) if flags["sandboxes"] else None
    options = RunOptions(*(flags[key] for key in RunOptions._fields))
    run = NewRun(build_work(target, job, PRIVATE_NODE), options, sandboxes, RunNotices(settings))
    with run.running() as node:
        # With --json, stdout is reserved for the status.
        with redirect_stdout(sys.stderr) if json else nullcontext():
            code = send_work(node, run.work, settings, wait=True, json=False)
        if json:
            print_json(node.process(run.name).info())
    return code


def _apply_budget(budget: str, job: dict[str, Any]) -> None:
    """A single job's energy limit covers the whole run: its command, sandboxes and model calls."""
    budget_uj, limit = parse_energy_uj(budget, what="--budget"), job["energy_max"]
    if limit is None or budget_uj < parse_energy_uj(limit, what="--energy-max"):
        job["energy_max"] = budget


def _take_sandboxes(context: click.Context, target: str, job: dict[str, Any]) -> RunSandboxes:
    is_command = is_command_target(context, target, job["args"])
    if not (is_command or target.endswith(".py")):
        kind = "a fleet file" if is_fleet(target) else "a Wasm module"
        raise HintedUsage(
            f"--sandboxes cannot be used with {kind}",
            "put a command after `--`; a fleet's commands get sandboxes from `maxwell up --e2b`",
        )
    return RunSandboxes.take(job, is_command=is_command)
