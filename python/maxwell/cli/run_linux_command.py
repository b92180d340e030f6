"""`maxwell run -- COMMAND`: runs a metered Linux command in the foreground.

Both entry points turn click's parameters into an `argv` for `_run`. That checks the flags, locks
the directory of `--out`, blocks in the engine's `run_command`, and prints the bill.
"""

from __future__ import annotations

import os
import sys
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Final, cast

import click

from maxwell.cli import EXIT_INTERNAL
from maxwell.cli.options.job import check_flags, read_variables
from maxwell.cli.run_terminal import explicit_line_endings, reset_screen
from maxwell.cli.ui.console import print_note
from maxwell.config.env_file import files_to_mask
from maxwell.config.job_options import options_of
from maxwell.config.job_rules import is_enabled, process_table, requests_vm

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from maxwell.cli.options.output_flags import Settings
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.run_directory import RunDirectory
    from maxwell.views.report import Report

_UNSUPPORTED_OPTIONS: Final = {
    "deterministic": (
        "--deterministic is not supported for Linux commands, which cannot be replayed"
    ),
    "seed": "--seed is not supported for a single command, which runs without an auction",
    "heat": "--heat requires a Wasm module or a fleet file",
    "prometheus": "--prometheus requires a fleet file",
}


def run_command_target(context: click.Context, settings: Settings) -> int:
    """Runs the command given after `--` and returns the CLI's exit code.

    Raises:
        ConfigError: An option value is invalid.
        MaxwellError: The command cannot be executed.
    """
    options = cast("dict[str, object]", context.params)
    argv = (cast("str", options["target"]), *cast("tuple[str, ...]", options["args"]))
    confined = _describe_sandbox(options) if is_enabled(options, "confine") else ""
    if options["tty"] and not (options["image"] or options["name"]):
        from maxwell.config.schema import ENTRY_POINT

        options = {**options, "name": "shell" if argv == ENTRY_POINT else None}
    return _run(options, settings, argv, confined=confined)


def run_script(context: click.Context, settings: Settings) -> int:
    """Runs a script in the sandbox with the user's Python; returns the CLI's exit code.

    Raises:
        ConfigError: An option value is invalid.
        MaxwellError: The script or the interpreter was not found.
    """
    from maxwell.cli.script_resolver import VM_PYTHON, find_python, find_script
    from maxwell.config import process_name

    options = cast("dict[str, object]", context.params)
    script = find_script(cast("str", options["target"]), is_relative=requests_vm(options))
    python = VM_PYTHON if requests_vm(options) else find_python(os.environ)
    argv = (str(python), script, *cast("tuple[str, ...]", options["args"]))
    options = {**options, "confine": True, "name": options["name"] or process_name(script)}
    return _run(options, settings, argv, confined=f"{_describe_sandbox(options)}, using {python}")


def _describe_sandbox(options: Mapping[str, object]) -> str:
    dirs, hosts = (cast("tuple[str, ...]", options[key]) for key in ("dirs", "allow_hosts"))
    more_dirs = f" and {len(dirs)} more" if dirs else ""
    more_hosts = f" and {', '.join(hosts)}" if hosts else ""
    return f"confined to this directory{more_dirs}, no network except model calls{more_hosts}"


def _run(
    options: Mapping[str, object], settings: Settings, argv: tuple[str, ...], *, confined: str
) -> int:
    """Runs `argv` as a metered command and returns the CLI's exit code.

    If `confined` is not empty, the command runs in the sandbox, and `confined` is the description
    of its restrictions that the user sees.
    """
    for name, message in _UNSUPPORTED_OPTIONS.items():
        if options[name] not in (None, ()) and options[name] is not False:
            raise click.UsageError(message)
    check_flags("run", options, is_command=True)
    if options["cores"] is not None and options["cells"] is not None:
        raise click.UsageError("--cores and --cells are mutually exclusive")
    from subprocess import DEVNULL

    from maxwell.engine.runner.command.launch import Command, run_command

    files = cast("tuple[str, ...]", options["env_files"])
    variables = read_variables(cast("tuple[str, ...]", options["env"]), files)
    if requests_vm(options) and not settings.quiet:
        _announce_vm(options, settings)
    run_dir = move_notice = None
    if options["out"] is not None:
        from maxwell.batch.runs.directories import claim_run_directory
        from maxwell.records.run_directory import RunDirectory

        run_dir = RunDirectory(cast("Path", options["out"]))
        move_notice = claim_run_directory(run_dir, quiet=settings.quiet)
    node = {key: options[key] for key in ("budget", "power", "model_power", "duration", "cells")}
    if options["erasure_tax"]:
        node["command_erasure_tax"] = True
    has_terminal = bool(options["tty"]) and requests_vm(options)
    stdin = DEVNULL if has_terminal and not options["interactive"] else None
    command = Command(
        argv=argv,
        node={key: value for key, value in node.items() if value is not None},
        process=process_table({**options, "env": None, "env_files": None}, options_of("run")),
        models=cast("tuple[str, ...]", options["models"]),
        environ={**os.environ, **variables} if variables else None,
        exposed_variables=tuple(variables),
        masked_files=tuple(files_to_mask(files)),
        out=None if run_dir is None else run_dir.path,
        has_terminal=has_terminal,
    )
    as_json = bool(options["json"])
    warned: set[str] = set()

    def warn(_process: str, text: str) -> None:
        warned.add(text)
        _print_status(f"warning: {text}")

    def announce(entry: ProcessEntry) -> None:
        if not settings.quiet:
            how = confined or "not confined"
            _print_status(f"{entry.name}: metered by {entry.launch.metered_by}, {how}")
            if entry.cards.uuids:
                _print_status(f"{entry.name}: assigned {', '.join(entry.cards.uuids)}")
            for port, host_port in entry.endpoints.ports.items():
                from maxwell.runtimes.command.job_listeners import published_text

                _print_status(published_text(entry.name, port, host_port))
            for warning in entry.warnings:
                _print_status(f"warning: {warning}")

    def start() -> None:
        if run_dir is not None:
            run_dir.clear()  # Only now is an earlier run moved away, so a failed start leaves it.
        if move_notice is not None:
            print_note(move_notice)

    try:
        with explicit_line_endings() if has_terminal else nullcontext():
            # With --json, stdout is reserved for the report, so the command's goes to descriptor 2.
            result = run_command(
                command,
                streams=(stdin, 2 if as_json else None, None),
                on_ready=announce,
                in_foreground=True,
                on_start=start,
                on_progress=_print_status if settings.progress and not settings.quiet else None,
                on_warning=warn,
                on_notice=None if settings.quiet else _print_status,
            )
    except BaseException:
        if run_dir is not None:
            run_dir.remove_unused()
        raise
    if has_terminal and result.report.record.processes[0].outcome != "finished":
        reset_screen()
    saved = _show(result.report, settings, run_dir, warned, as_json=as_json)
    if not (saved and result.report.conservation_ok):
        return EXIT_INTERNAL
    # Follow the shell convention of 128 + signal number.
    return result.returncode if result.returncode >= 0 else 128 - result.returncode


def _announce_vm(options: Mapping[str, object], settings: Settings) -> None:
    from maxwell.cli.ui.vm_progress import local_backend, vm_line

    backend = local_backend(settings, emulate=bool(options["emulate"]))
    _print_status(vm_line(str(options["image"] or ""), backend))


def _show(
    report: Report,
    settings: Settings,
    run_dir: RunDirectory | None,
    warned: set[str],
    *,
    as_json: bool,
) -> bool:
    """Saves the report and prints the cost summary. Returns False if saving failed."""
    from maxwell.views.exit_summary import exit_summary_lines
    from maxwell.views.limit_advice import cut_notice
    from maxwell.views.status_text import shown_lines

    saved = True
    if run_dir is not None:
        from maxwell.cli.run_fleet import save

        saved = save(report, run_dir.path)
        run_dir.release()
    if as_json:
        sys.stdout.write(report.to_text())
    if not settings.quiet:
        for line in shown_lines(exit_summary_lines(report), settings.verbose):
            _print_status(line)
    elif (process := report.record.processes[0]).vm and process.outcome in {"trapped", "lost"}:
        _print_status(exit_summary_lines(report)[0])  # A failed VM prints no error of its own.
    for warning in report.warnings:
        if warning not in warned:
            print_note(f"warning: {warning}")
    if notice := cut_notice(report.record.processes):
        print_note(f"warning: {notice}")
    return saved


def _print_status(line: str) -> None:
    """Writes a line to stderr, ignoring errors from a closed terminal."""
    with suppress(OSError):
        print_note(f"maxwell: {line}")
