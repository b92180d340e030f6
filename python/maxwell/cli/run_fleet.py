"""Fleet execution and report output shared by `run` and `demo`."""

from __future__ import annotations

import sys
from shlex import quote
from typing import TYPE_CHECKING, Final

from maxwell.batch.runs.directories import claim_run_directory
from maxwell.batch.runs.live_warnings import LiveWarnings
from maxwell.cli import EXIT_INTERNAL, EXIT_INTERRUPTED
from maxwell.cli.ui.console import (
    print_data,
    print_hint,
    print_maxwell_error,
    print_note,
    print_warning,
    printable,
    stdout_console,
)
from maxwell.cli.ui.run_progress import header, observer_for
from maxwell.errors import ConfigError, MaxwellError
from maxwell.records.output_file_writer import OutputFiles
from maxwell.records.states import exit_code
from maxwell.views.number_format import joules, watts

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.cli.options.output_flags import Settings
    from maxwell.config import FleetConfig
    from maxwell.records.run_directory import RunDirectory
    from maxwell.records.status_snapshot import NodeView
    from maxwell.views.report import Report


ABNORMAL_OUTCOMES: Final = frozenset({"bankrupt", "trapped", "out_of_memory", "lost"})
HINTS_MAX: Final = 3
"""A report suggests `maxwell why` for at most this many processes with those outcomes."""


def run_and_show(
    config: FleetConfig,
    name: str,
    run_dir: RunDirectory,
    settings: Settings,
    *,
    json: bool,
    metrics: Path | None = None,
) -> int:
    """Runs a fleet with live progress, saves and prints its report, returns the exit code.

    Raises:
        ConfigError: The run directory is not writable. Raised before any process starts.
    """
    from maxwell.engine.runner.fleet import priced_fleet, run_fleet
    from maxwell.views.limit_advice import cut_notice

    exported = None
    if metrics is not None:
        from maxwell.views.prometheus_textfile import PrometheusFile

        exported = PrometheusFile(metrics)
    move_notice = claim_run_directory(run_dir, quiet=settings.quiet)
    title = header(name, len(config.processes), config.node.duration_ns)
    if move_notice is not None and settings.progress:
        title = f"{move_notice}\n{title}"
    outputs = OutputFiles(run_dir)

    def start() -> None:
        run_dir.clear()  # Only now is an earlier run moved away, so a failed start leaves it.
        if move_notice is not None and not settings.progress:
            print_note(move_notice)

    live = LiveWarnings(print_warning)
    try:
        with observer_for(settings, title) as observer:

            def on_view(view: NodeView) -> None:
                observer.on_view(view)
                if exported is not None:
                    exported.on_view(view)

            config = priced_fleet(
                config,
                on_compile=observer.on_compile,
                on_measure=observer.on_measure,
                on_trial=observer.on_trial,
            )
            report = run_fleet(
                config,
                out=run_dir.path,
                on_view=on_view,
                on_output=outputs.write,
                on_compile=observer.on_compile,
                on_measure=observer.on_measure,
                on_start=start,
                on_progress=observer.on_progress,
                on_warning=live.report,
                on_notice=None if settings.quiet else observer.on_notice,
            )
            observer.on_end(report.record)
            if exported is not None:
                exported.on_end(report.record)
    except BaseException:
        run_dir.remove_unused()
        raise
    finally:
        outputs.close()
    report = report.with_warnings(outputs.warnings())
    saved = save(report, run_dir.path)
    run_dir.release()
    warned = frozenset(f"{name}: {text}" for name, text in live.printed)
    show_report(config, report, settings, json=json, warned=warned)
    if notice := cut_notice(report.record.processes, is_fleet=True):
        print_warning(notice)
    return fleet_exit_code(report) if saved else EXIT_INTERNAL


def power_text(config: FleetConfig, report: Report) -> str | None:
    """Describes the credits issued under the run's power cap; None if there is no cap."""
    cap_mw = config.node.power_mw
    if cap_mw is None:
        return None
    opening = config.opening_uj + config.escrows_uj
    minted = report.credits.minted - opening
    return (
        f"cap {watts(cap_mw)}: minted {joules(minted)} as income, "
        f"plus {joules(opening)} of initial funds and escrows"
    )


def rewards_text(config: FleetConfig) -> str | None:
    """Describes what each reward pays for a result and what that result costs on this machine.

    Covers only rewards whose price was derived from a measured cost.
    """
    parts = [
        f"{reward.name} paid {joules(reward.pays_credits)} for work that costs "
        f"{joules(reward.cost_credits)} on this machine"
        for reward in config.rewards
        if reward.cost_credits is not None
    ]
    return "; ".join(parts) or None


def save(report: Report, run_dir: Path | None) -> bool:
    """Saves a report. On failure, prints the error and returns False.

    It does not raise, so the caller can still show the run's cost.
    """
    if run_dir is None:
        return True
    try:
        report.save(run_dir)
    except MaxwellError as error:
        print_maxwell_error(error)
        return False
    return True


def show_report(
    config: FleetConfig, report: Report, settings: Settings, *, json: bool, warned: frozenset[str]
) -> None:
    """Prints a fleet report as tables or JSON, followed by warnings and hints.

    `warned` has the warnings that were printed during the run.
    """
    if json:
        sys.stdout.write(report.to_text())
    else:
        from maxwell.views.process_tables import report_table, run_line, summary

        width = stdout_console().width
        print_data(run_line(report.record))
        print_data("")
        print_data(report_table(report, width=width))
        print_data("")
        print_data(summary(report, power=power_text(config, report), rewards=rewards_text(config)))
        _show_findings(report)
    # Preserve ordering when stdout and stderr are the same file.
    sys.stdout.flush()
    for warning in report.warnings:
        if warning not in warned:
            print_warning(warning)
    if report.run_dir is None or settings.quiet:
        return
    print_note(f"run directory: {report.run_dir}")
    failed = [p.name for p in report.record.processes if p.outcome in ABNORMAL_OUTCOMES]
    for name in failed[:HINTS_MAX]:
        print_hint(f"run `maxwell why {quote(name)} --run {quote(str(report.run_dir))}`")


def _show_findings(report: Report) -> None:
    """Prints what decided the run, in plain words."""
    from rich.padding import Padding
    from rich.text import Text

    from maxwell.views.event_log_replay import History
    from maxwell.views.fleet_findings import findings

    try:
        history = report.history
    except OSError, ConfigError:
        history = History()  # Saving the report has warned about the event log.
    for heading, *sentences in findings(report.record.processes, history):
        print_data("")
        print_data(Text(heading, style="bold"))
        for sentence in sentences:
            print_data(Padding.indent(Text(printable(sentence)), 2))


def fleet_exit_code(report: Report) -> int:
    """Returns 0 unless the run was interrupted, lost results or has an unbalanced ledger."""
    has_lost_results = any(p.cause == "results_missing" for p in report.record.processes)
    if has_lost_results or not report.conservation_ok:
        return EXIT_INTERNAL
    return EXIT_INTERRUPTED if report.record.interrupted else 0


def single_exit_code(report: Report) -> int:
    if not report.conservation_ok:
        return EXIT_INTERNAL
    if report.record.interrupted:
        return EXIT_INTERRUPTED
    process = report.record.processes[0]
    return exit_code(process.outcome, process.exit_code)
