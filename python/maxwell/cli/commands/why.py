"""`maxwell why`: explains a process's exit or current state. `logs` and `calls` share its lookup.

`process_of_node` first looks for the name on the daemon, and then in a saved batch. Both give a
`ProcessReader`, which `_explain_job` asks for the explanation. If it returns None, `command` builds
the explanation from files. In order of precedence, those are a stopped node's records, a race's
result, the event log of a run that has no report yet, or a finished run's report.
"""

from __future__ import annotations

from contextlib import nullcontext, suppress
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from click.shell_completion import CompletionItem

from maxwell.batch.runs.directories import RUNS_DIRECTORY
from maxwell.cli.daemon_connection import (
    batch_name,
    complete_node_process,
    connect,
    node_option,
    reading_run,
    single_run_option,
)
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.advised_commands import with_node
from maxwell.cli.ui.console import (
    print_data,
    print_json,
    print_note,
    print_warning,
    printable,
    stdout_console,
)
from maxwell.errors import ConfigError, MaxwellError, NodeError, choices_hint
from maxwell.records.model_bill import total
from maxwell.records.run_directory import RunDirectory, latest_run_directory
from maxwell.records.segments import find_records
from maxwell.util.local_time import format_timestamp
from maxwell.views.status_text import outcome_label, wait_notices

if TYPE_CHECKING:
    from maxwell.batch.runs.readers import ProcessReader
    from maxwell.records.api.models import Process
    from maxwell.views.dollar_breakdown import DollarBreakdown

SPLIT_TASKS_MAX: Final = 200
"""The call logs of a larger batch take too long to read; `maxwell calls --by` splits its bill."""
HINT_RUNS_MAX: Final = 8

run_option = single_run_option(
    "Run directory, or the state directory of a stopped node.  [default: the run in the "
    "current directory or the latest in ./runs, unless the node has a newer process with "
    "this name]",
)


def complete_process(
    context: click.Context, parameter: click.Parameter, incomplete: str
) -> list[CompletionItem]:
    """Returns shell completions for a process name.

    Names come from the run given with `--run` or the node given with `--node`. Without either
    option, they come from both the latest run and the default node.
    """
    from maxwell.views.report import Report

    run = context.params.get("run")
    completions = [] if run is not None else complete_node_process(context, parameter, incomplete)
    if context.params.get("node") is not None:
        return completions
    try:
        report = Report.load(_resolve_run_directory(run).path)
    except MaxwellError:
        return completions
    known = {item.value for item in completions}
    return completions + [
        CompletionItem(process.name, help=outcome_label(process))
        for process in report.record.processes
        if process.name.startswith(incomplete) and process.name not in known
    ]


@click.command()
@click.argument("process", required=False, shell_complete=complete_process)
@run_option
@click.option("--json", is_flag=True, help="Print the explanation as JSON.")
@node_option
@common_options
@click.pass_obj
def command(
    settings: Settings, *, process: str | None, run: Path | None, json: bool, node: str | None
) -> int:
    """Explain a job's state and cost, or a batch's score and failures.

    Shows the outcome and its cause, the balance over time, a cost breakdown, recent bids and
    prices, and changes that would let the process run longer. For a process that calls models,
    also shows dollars over time, and by model, tool, conversation and label.

    For a batch, shows its score, failures by cause, dollars and joules per solved task, the
    time lost to each limit, and the command that continues it, and compares the values of --vary.
    For one of its tasks, shows the input, the answer, the judge's reason and the cost, and with -v
    also everything above, and the reason for each verdict.

    With --run, PROCESS defaults to the run's only batch or job, and can be a task's ID.
    """
    if process is None:
        process = only_name(run)
    daemon_process = process_of_node(process, run, node, settings)
    if daemon_process is not None:
        _explain_job(daemon_process, json=json, is_verbose=settings.verbose > 0)
        return 0
    from maxwell.views.dollar_breakdown import break_down
    from maxwell.views.exit_explanation import (
        explain_process,
        explain_record,
        explain_unfinished,
        explanation_json,
    )
    from maxwell.views.explain_text import explanation_view
    from maxwell.views.model_call_format import job_models
    from maxwell.views.report import Report
    from maxwell.views.saved_calls import read_calls

    dollars = None
    records = None if run is None or RunDirectory(run).race.is_file() else find_records(run)
    if records is not None:
        from maxwell.views.exited_process_replay import load_exited_process

        explanation = explain_record(*load_exited_process(records, process))
    else:
        run_dir = chosen_run(run, settings)
        if run_dir.race.is_file():
            _explain_trial(run_dir, process, json=json)
            return 0
        if run_dir.events.is_file() and not run_dir.report.exists():
            print_note(
                f"{run_dir.path}: no report found; the run was killed or is still in progress"
            )
            explanation, has_calls, bill = explain_unfinished(run_dir.events, process), True, None
        else:
            report = Report.load(run_dir.path)
            explanation = explain_process(report, process)
            bill = total(job_models(report.process(process)))
            has_calls = bill.calls > 0
        if has_calls:
            with suppress(ConfigError) if explanation.log_gap else nullcontext():
                dollars = break_down(read_calls([run_dir.events], process), bill)
    if explanation.log_gap:
        print_warning(explanation.log_gap)
    if json:
        import msgspec

        from maxwell.records.json_integers import to_json

        extra = {} if dollars is None else {"dollars": to_json(msgspec.to_builtins(dollars))}
        print_json(explanation_json(explanation) | extra)
    else:
        print_data(explanation_view(explanation, width=stdout_console().width, dollars=dollars))
    return 0


def _explain_job(job: ProcessReader, *, json: bool, is_verbose: bool) -> None:
    """Prints the node's explanation, a comparison of any variants, and where the dollars went.

    A running batch adds why its jobs wait. A batch's task has a summary instead, unless verbose.
    """
    from maxwell.batch.views.attempt_verdicts import with_verdicts
    from maxwell.batch.views.scores import judge_error_text
    from maxwell.cli.task_explanation import own_task, task_facts, task_summary
    from maxwell.cli.ui.process_notices import shown_comparison, summary_lines
    from maxwell.records.api.sandbox_label import without_token

    explanation, status = job.why(), job.info()
    if status.batch and not json:
        for warning in status.warnings:
            if warning != judge_error_text(status.batch):  # The explanation has that one.
                print_warning(warning)
    text = with_node(explanation)
    if status.batch and status.outcome is None:
        from maxwell.batch.runs.pause_notices import active_jobs
        from maxwell.views.loop_format import loop_notice

        jobs = active_jobs(job.node, [job.name])  # They may be on any node of a cluster.
        notices = wait_notices(one for one in jobs if not one.call_wait)
        notices.pop(status.reason or "", None)  # The explanation starts with the batch's own.
        text += "".join(f"{notice}\n" for notice in notices.values())
        if loops := loop_notice(jobs):
            text += f"{loops}\n"
    if not status.batch:
        task = own_task(job, status)
        text = with_verdicts(text, status, task)
        if task is not None and not json and (facts := task_facts(job, status, task)):
            width = stdout_console().width
            summary = task_summary(facts, text, width=width, is_verbose=is_verbose)
            click.echo(printable("\n".join(summary)))
            if not is_verbose:
                return
            click.echo()
    is_large = status.batch and status.batch.count > SPLIT_TASKS_MAX
    dollars = _dollars_of_job(job, status) if status.models and not is_large else None
    comparison = shown_comparison(job, status)
    if json:
        parts = {"dollars": dollars, "comparison": comparison}
        extra = {key: part for key, part in parts.items() if part is not None}
        print_json({"process": without_token(status), "why": text, **extra})
        return
    lines = printable(text).rstrip().split("\n")
    if comparison is not None:
        lines += ["", *map(with_node, summary_lines(comparison))]
    if dollars is not None:
        from maxwell.views.dollar_breakdown import batch_sections, breakdown_sections

        sections = batch_sections if status.batch else breakdown_sections
        for title, body in sections(dollars, stdout_console().width - 2).items():
            lines += ["", title, *(f"  {line}" for line in body)]
    click.echo(printable("\n".join(map(str.rstrip, lines))))


def _dollars_of_job(job: ProcessReader, status: Process) -> DollarBreakdown | None:
    from maxwell.views.dollar_breakdown import break_down

    try:
        calls = job.calls(on_gap=(lambda _: None) if status.batch else print_warning)
        return break_down(calls, total(status.models))
    except MaxwellError as error:
        print_warning(f"failed to list the model calls: {error.message}")
        return None


def _explain_trial(run_dir: RunDirectory, name: str, *, json: bool) -> None:
    from maxwell.cli.ui.race_view import trial_explanation
    from maxwell.race.result import RaceResult

    result = RaceResult.load(run_dir.race)
    text = trial_explanation(result, result.trial(name))
    if json:
        print_json({"trial": result.trial(name), "why": text})
    else:
        click.echo(printable(text))


def only_name(run: Path | None) -> str:
    """Returns the name of the only batch or job in `--run`, or raises a usage error."""
    names: list[str] = []
    if run is not None:
        run_dir = _resolve_run_directory(run)
        if any(file.is_file() for file in (run_dir.batch, run_dir.race, run_dir.report)):
            names = _names(run_dir)
        elif not run.exists():
            raise _no_run_error(run)
    if not names:
        raise click.UsageError("missing argument 'PROCESS'")
    if len(names) > 1:
        raise click.UsageError(f"{run} has {len(names):,} jobs; name one, such as {names[0]!r}")
    return names[0]


def process_of_node(
    name: str, run: Path | None, node: str | None, settings: Settings
) -> ProcessReader | None:
    """Looks up a process on the daemon or in the run of a batch; None for any other run."""
    process = _process_of_daemon(name, run, node, settings)
    if process is not None:
        return process
    run_dir = _newest_run() if run is None else _resolve_run_directory(run)
    if run_dir is None or not run_dir.batch.is_file():
        return None
    from maxwell.cli.task_lookup import job_or_task

    path = chosen_run(run, settings).path
    client = click.get_current_context().with_resource(reading_run(path, node))
    return job_or_task(client, batch_name(path, node), name)


def _process_of_daemon(
    name: str, run: Path | None, node: str | None, settings: Settings
) -> ProcessReader | None:
    """Looks up process `name` on the daemon; returns None if a saved run should be used instead.

    Without `--run` or `--node`, searches both the daemon and the latest run. If both have the
    process, selects the newer process and prints which source was used.

    Raises:
        NodeError: The selected node is unreachable or has no such process.
    """
    if run is not None:
        if node is not None:
            raise click.UsageError("--run and --node cannot be used together")
        return None
    client = click.get_current_context().with_resource(connect(node))
    process = client.process(name)
    if node is not None:
        process.info()
        return process
    run_dir = _newest_run()
    if "/" in name and run_dir is not None:  # It can only be a task of a saved batch.
        return None
    try:
        found = process.info()
    except MaxwellError as error:
        # MX2001 means that no daemon runs, which is no error here. MX2002 is an unknown name.
        if run_dir is None and error.code != "MX2001":
            raise
        if run_dir is not None and error.code == "MX2002" and not _has_process(run_dir, name):
            known = {p.name for p in client.processes(ended=True)} | set(_names(run_dir))
            raise NodeError(
                f"process {name!r} not found on the node or in {run_dir.path}",
                code="MX2002",
                hint=choices_hint(name, known) if known else "neither has any processes",
            ) from error
        return None
    submitted_ns = int(datetime.fromisoformat(found.submitted_at).timestamp() * 1e9)
    if (
        run_dir is not None
        and (run_dir.earlier_run_ns() or 0) > submitted_ns  # The run was written later.
        and _has_process(run_dir, name)
    ):
        return None
    if not settings.quiet:
        where = f"node {found.node}" if found.node else "the node"
        print_note(f"process {name} on {where}, submitted at {format_timestamp(submitted_ns)}")
    return process


def _newest_run() -> RunDirectory | None:
    try:
        run_dir = _resolve_run_directory(None)
    except ConfigError:
        return None
    return None if run_dir.earlier_run_ns() is None else run_dir


def _has_process(run_dir: RunDirectory, name: str) -> bool:
    """Returns True if a run's report lists the process, or if the run has no report to check."""
    if run_dir.batch.is_file():  # The batch `quiz` also has the jobs `quiz-1`, `quiz-2` and so on.
        return f"{name}-".startswith(f"{_names(run_dir)[0]}-")
    has_names = run_dir.report.is_file() or run_dir.race.is_file()
    return not has_names or name in _names(run_dir)


def _names(run_dir: RunDirectory) -> list[str]:
    """Returns the process names in a run's report, or in the result of a race."""
    from maxwell.race.result import RaceResult
    from maxwell.records.batch_run import read_batch_run
    from maxwell.views.report import Report

    if run_dir.batch.is_file():
        return [read_batch_run(run_dir.batch).name]
    if run_dir.race.is_file():
        trials = RaceResult.load(run_dir.race).trials
        judges = [f"{trial.name}-judge" for trial in trials]
        judged = [name for name in judges if run_dir.output_file(name, "stdout").exists()]
        return [trial.name for trial in trials] + judged
    return [process.name for process in Report.load(run_dir.path).record.processes]


def chosen_run(run: Path | None, settings: Settings) -> RunDirectory:
    """Returns the run directory, printing its path if it was chosen by default.

    Raises:
        ConfigError: No run was found (MX1002 if the path was explicit).
    """
    run_dir = _resolve_run_directory(run)
    if run is not None and not any(
        f.is_file() for f in (run_dir.report, run_dir.events, run_dir.race, run_dir.batch)
    ):
        raise _no_run_error(run)
    written_ns = run_dir.earlier_run_ns()
    if run is None and written_ns is not None and not settings.quiet:
        print_note(f"run: {run_dir.path} ({format_timestamp(written_ns)})")
    return run_dir


def _resolve_run_directory(run: Path | None) -> RunDirectory:
    """Resolves `--run`, which may be a run directory, a file inside one, or None (default)."""
    if run is not None:
        parent = RunDirectory(run.parent)
        is_report = run.name == parent.report.name
        return parent if is_report or run.is_file() else RunDirectory(run)
    here = RunDirectory(Path())
    # A `batch.json` alone may be the user's own file, so a batch must also have its plot.
    if here.report.is_file() or (here.batch.is_file() and here.solved_plot.is_file()):
        return here
    # The working directory may be `runs` itself.
    inside = Path.cwd().name == RUNS_DIRECTORY.name and not RUNS_DIRECTORY.is_dir()
    return latest_run_directory(Path() if inside else RUNS_DIRECTORY)


def _no_run_error(path: Path) -> ConfigError:
    if not path.exists():
        message = f"run directory not found: {path}"
    elif path.is_dir():
        message = f"no run found in {path}: expected report.json or events.jsonl"
    else:
        message = f"not a run file: {path}"
    parent = path.parent
    siblings = [RunDirectory(entry) for entry in parent.iterdir()] if parent.is_dir() else []
    runs = sorted((written, str(run.path)) for run in siblings if (written := run.earlier_run_ns()))
    newest = [name for _, name in runs[-HINT_RUNS_MAX:]]
    hint = choices_hint(str(path), newest) if newest else "pass the run's `--out` directory"
    return ConfigError(message, code="MX1002", hint=hint)
