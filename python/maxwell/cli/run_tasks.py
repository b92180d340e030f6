"""`maxwell run --tasks` and `--sandboxes`: `maxwell submit --wait` on a private node."""

from __future__ import annotations

import sys
from contextlib import nullcontext, redirect_stdout
from copy import copy
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from maxwell.batch.runs.batch_run import BatchRun
from maxwell.batch.runs.launch import NODE_FLAGS, claim_new_run, take_node_flags
from maxwell.cli.commands import submit
from maxwell.cli.daemon_connection import print_json
from maxwell.cli.options.help_layout import Option
from maxwell.cli.options.workload_argument import SUBMIT_ONLY, HintedUsage, TargetCommand
from maxwell.cli.run_sandboxes import take_sandbox_options
from maxwell.cli.ui.console import print_note
from maxwell.cli.ui.run_notices import RunNotices
from maxwell.cli.ui.step_progress import step_progress
from maxwell.config import process_name
from maxwell.config.job_options import BATCHES, HEADINGS
from maxwell.records.api.node_address import PRIVATE_NODE
from maxwell.records.batch_run import BatchRunFile
from maxwell.runtimes.vm.images.cache_limit import set_limit
from maxwell.units import parse_energy_uj

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.cli.options.output_flags import Settings

_BATCH_ONLY: Final = {
    *("tasks", "tasks_max", "count", "parallel", "failures_max"),
    *("repeat", "shuffle", "solved_min", "pick", "pick_margin"),
    *("total_spend_max", "vary", "escalate", "judge_only", "reveal", "preload"),
}
_RUN_OPTIONS: Final = {"out", "sandboxes", "image_cache_max", *NODE_FLAGS}
_REPLAY: Final = Option(
    ["--replay"],
    heading=BATCHES,
    type=click.Path(path_type=Path),
    metavar="RUN",
    help="Answer model calls with the replies in this run directory while the requests match, and "
    "pay only for the others. Someone else's run requires --confine or --vm.",
)
_BATCH_HELP: Final = (
    "Run a batch on a private node, and save it in a run directory.\n\nLimits apply to each job, "
    "except for --total-spend-max. Without --solved-min or --pick, exits with 1 unless every task "
    "succeeds."
)
_SINGLE_HELP: Final = (
    "Run a command on a private node that serves its sandboxes, and save it in a run directory."
    "\n\nIts input, output and exit code are passed through."
)


def private_node_command(
    run: click.Command, flags: Collection[str], *, is_batch: bool
) -> TargetCommand:
    """Returns the command that replaces `run`; raises a usage error if it lacks one of `flags`."""
    omitted = SUBMIT_ONLY if is_batch else SUBMIT_ONLY | _BATCH_ONLY
    added = _RUN_OPTIONS if is_batch else _RUN_OPTIONS | {"budget"}
    params = [_without_budget(p) for p in submit.command.params if p.name not in omitted]
    params += [p for p in run.params if p.name in added]
    params += [_REPLAY] if is_batch else []
    known = {flag for p in params for flag in p.opts}
    for flag in (flag for p in run.params for flag in p.opts if flag.startswith("-")):
        if flag in flags and flag not in known:
            usage = "--tasks FILE" if is_batch else "--sandboxes"
            raise HintedUsage(
                f"{flag} cannot be used with {usage.split()[0]}",
                f"see `maxwell run {usage} --help`",
            )
    return TargetCommand(
        run.name,
        params=params,
        callback=_run,
        headings=(*HEADINGS, "Scheduling"),
        help=_BATCH_HELP if is_batch else _SINGLE_HELP,
    )


def _without_budget(parameter: click.Parameter) -> click.Parameter:
    """For `submit`, --budget is the old name of --funds, which does not limit model calls."""
    parameter = copy(parameter)
    parameter.opts = [flag for flag in parameter.opts if flag != "--budget"]
    return parameter


@click.pass_obj
def _run(
    settings: Settings,
    *,
    target: str,
    out: Path | None,
    json: bool,
    image_cache_max: str | None,
    replay: Path | None = None,
    **options: Any,  # noqa: ANN401 - `Terms` has the types
) -> int:
    if options["restart"] == "always":
        raise click.UsageError("--restart always cannot be used with `maxwell run`")
    if (budget := options.pop("budget", None)) is not None:
        _apply_budget(budget, options)
    flags = take_node_flags(options)
    set_limit(image_cache_max)
    sandboxes = take_sandbox_options(target, options)
    is_single = "tasks" not in options
    if is_single:
        options |= {"tasks": None, "cores": options["cores"] or "all"}
    name = options["name"] = options["name"] or process_name(Path(target).name)
    work = submit.build_work(target, options | {"carry": False}, PRIVATE_NODE)
    notices, plan = RunNotices(settings), None
    if replay is not None:
        from maxwell.batch.replay.preparation import plan_replay

        plan = plan_replay(replay, work, notices)
        work = plan.work
    if sandboxes is not None:
        with step_progress(settings) as progress:
            sandboxes.prepare(progress)
    file = BatchRunFile(name, flags, is_single=is_single, image_cache_max=image_cache_max)
    run_dir = claim_new_run(out, file, notices)
    with BatchRun(run_dir, file, observer=notices).running(sandboxes, replay=plan) as node:
        if not settings.quiet:
            print_note(f"maxwell: running {name} in {run_dir.path}")
        # With --json, stdout is reserved for the status.
        with redirect_stdout(sys.stderr) if json else nullcontext():
            code = submit.send_work(node, work, settings, wait=True, json=False)
        if json:
            print_json(node.process(name).info())
    return code


def _apply_budget(budget: str, options: dict[str, Any]) -> None:
    """A single job's energy limit covers the whole run: its command, sandboxes and model calls."""
    if options["power"] is not None:
        raise click.UsageError("--budget and --power are mutually exclusive")
    budget_uj, limit = parse_energy_uj(budget, what="--budget"), options["energy_max"]
    if limit is None or budget_uj < parse_energy_uj(limit, what="--energy-max"):
        options["energy_max"] = budget
