"""`maxwell run --tasks`: `maxwell submit --wait` on a private node."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from maxwell.api.node_address import Address
from maxwell.cli.batch_run import BatchRun
from maxwell.cli.commands import submit
from maxwell.cli.daemon_connection import print_json
from maxwell.cli.options.workload_argument import HintedUsage, TargetCommand
from maxwell.cli.run_fleet import claim_run_directory, select_run_directory
from maxwell.cli.run_sandboxes import take_sandbox_options
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.config import parse_node, process_name
from maxwell.config.job_options import HEADINGS
from maxwell.config.job_rules import is_enabled
from maxwell.config.table_reader import Source
from maxwell.errors import ConfigError
from maxwell.records.batch_run import BatchRunFile, read_batch_run

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from maxwell.cli.options.output_flags import Settings
    from maxwell.records.batch_run import NodeFlag
    from maxwell.records.run_directory import RunDirectory

_NODE_FLAGS: Final[dict[str, NodeFlag]] = {
    "power": "--power",
    "model_power": "--model-power",
    "cells": "--cells",
}
_SUBMIT_ONLY: Final = {"node", "wait", "carry", "account", "requests", "models", "rewards"}


def tasks_command(run: click.Command, flags: Collection[str]) -> click.Command:
    """Returns the command that replaces `run`; raises a usage error if it lacks one of `flags`."""
    params = [p for p in submit.command.params if p.name not in _SUBMIT_ONLY]
    params += [p for p in run.params if p.name in {"out", "sandboxes", *_NODE_FLAGS}]
    # For `submit`, --budget is the old name of --funds, and applies to each job.
    known = {flag for p in params for flag in p.opts} - {"--budget"}
    for flag in (flag for p in run.params for flag in p.opts if flag.startswith("-")):
        if flag in flags and flag not in known:
            raise HintedUsage(
                f"{flag} cannot be used with --tasks", "see `maxwell run --tasks FILE --help`"
            )
    return TargetCommand(
        run.name,
        params=params,
        callback=_run,
        headings=(*HEADINGS, "Scheduling"),
        help="Run a batch on a private node, and save it in a run directory. Limits apply to each "
        "job, except for --total-spend-max. Exits with 1 unless every task succeeds.",
    )


@click.pass_obj
def _run(
    settings: Settings,
    *,
    target: str,
    out: Path | None,
    json: bool,
    **options: Any,  # noqa: ANN401 - `Terms` has the types
) -> int:
    if options["restart"] == "always":
        raise click.UsageError("--restart always cannot be used with `maxwell run`")
    given = {key: options[key] for key in _NODE_FLAGS if options[key]}
    parse_node(given, source=Source("command line"), overridden=given.keys() - {"cells"})
    flags: dict[NodeFlag, str] = {
        flag: str(value) for key, flag in _NODE_FLAGS.items() if (value := options.pop(key))
    }
    sandboxes = take_sandbox_options(options)
    name = options["name"] = options["name"] or process_name(Path(target).name)
    work = submit.build_work(target, options | {"carry": False}, Address(socket="private"))
    run_dir = select_run_directory(out, name)
    _claim(run_dir, settings)
    _hide_results(run_dir, work.process or {})
    _warn_if_exposed(run_dir, work.process or {})
    with BatchRun(run_dir, BatchRunFile(name, flags)).running(settings, sandboxes) as node:
        if not settings.quiet:
            print_note(f"maxwell: running {name} in {run_dir.path}")
        code = submit.send_work(node, work, settings, wait=True, json=False)
        if json:
            print_json(node.process(name).info())
    return code


def _hide_results(run_dir: RunDirectory, job: dict[str, Any]) -> None:
    """The node searches only the job's own directories, but a sandbox also shows those in /opt."""
    if job.get("judge_only"):
        from maxwell.executor.judge_only import RUN_ENTRIES

        paths = (str(run_dir.path.resolve() / name) for name in RUN_ENTRIES)
        job["judge_only_files"] = [*job.get("judge_only_files", ()), *paths]


def _warn_if_exposed(run_dir: RunDirectory, job: Mapping[str, object]) -> None:
    folder = Path(str(job.get("folder", ""))).resolve()
    if job.get("judge_only") and run_dir.path.resolve() != folder:
        return  # The sandbox hides it.
    if is_enabled(job, "confine") and run_dir.path.resolve().is_relative_to(folder):
        print_warning(
            f"sandboxed jobs can alter {run_dir.path} and lose the results; set --workdir or --out "
            "to keep it out of their directory"
        )


def _claim(run_dir: RunDirectory, settings: Settings) -> None:
    if run_dir.batch.is_file():
        words = shlex.join([read_batch_run(run_dir.batch).name, "--run", str(run_dir.path)])
        raise ConfigError(
            f"{run_dir.path} already holds a batch",
            code="MX1020",
            hint=f"continue it with `maxwell resume {words}`, or choose another `--out`",
        )
    if notice := claim_run_directory(run_dir, settings):
        print_note(notice)
    run_dir.clear(has_events=False)
    run_dir.output.rmdir()
