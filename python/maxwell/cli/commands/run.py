"""`maxwell run`: runs a fleet file, a module or a command in the foreground.

`command` takes the first of these cases that applies, and rejects the flags of the others:

1. With `--tasks` or `--sandboxes`, `run_tasks` starts a *private node*, a daemon for this run only.
2. A command after `--`, or a SCRIPT.py without `--wasm`, goes to `run_linux_command`.
3. A fleet file goes to `_run_fleet_file`.
4. A Wasm module becomes a fleet of one process for `_run_single`. `--wasm` makes CPython that
   module, with the script as its argument.

`job` collects the flags that come from `config.job_options`, keyed by each option's `term`.
"""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from maxwell.batch.runs.directories import claim_run_directory, select_run_directory
from maxwell.cli import EXIT_INTERNAL, EXIT_PIPE
from maxwell.cli.options.help_layout import HintedUsage, Option, options_under
from maxwell.cli.options.image_cache import image_cache_option
from maxwell.cli.options.job import (
    batch_flags,
    check_flags,
    flags_of,
    given_flags,
    job_flags,
    read_variables,
    reject_with_fleet,
    target_arguments,
)
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.options.workload_argument import (
    TargetCommand,
    is_command_target,
    is_fleet,
)
from maxwell.cli.run_fleet import (
    power_text,
    run_and_show,
    save,
    single_exit_code,
)
from maxwell.cli.run_linux_command import run_command_target, run_script
from maxwell.cli.run_terminal import check_terminal_flags
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.cli.ui.logging_setup import start_logging
from maxwell.cli.ui.run_progress import WaitingLine
from maxwell.config.job_options import (
    BATCHES,
    FLAG_NAMES,
    HEADINGS,
    ISOLATION,
    LIMITS,
    MODELS,
    PRIVATE_NODE_OPTIONS,
    options_of,
)
from maxwell.config.job_rules import check_values, is_enabled, process_table, requests_vm
from maxwell.records.run_directory import RunDirectory

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from maxwell.config import FleetConfig

BUDGET_DEFAULT: Final = "10 J"
"""Default budget for a single module: one to two seconds of CPU time."""

INTERRUPTED_S: Final = 1.0
"""Timeout for flushing output after an interrupt."""


_SCHEDULING: Final = "Scheduling"
_WITH_TASKS: Final = "Batches and restarts (with --tasks)"
_WITH_PRIVATE_NODE: Final = "Other job options (with --tasks or --sandboxes)"
_scheduling_option = options_under(_SCHEDULING)

_PRIVATE_NODE_ONLY: Final = tuple(
    option
    for option in PRIVATE_NODE_OPTIONS
    if option.key != "deadline" and option not in options_of("run")  # `run` has its own --timeout.
)
"""The flags of `maxwell submit` that `run` accepts only when it starts a private node."""
_BATCH_ONLY: Final = {  # The parameters that require `--tasks`.
    *("vary", "pick", "pick_margin", "repeat", "shuffle", "tasks_max", "solved_min"),
    *("judge_only", "reveal", "replay"),
    *(option.term for option in PRIVATE_NODE_OPTIONS if option.requires == ("count", None)),
}
_FOREGROUND_ONLY: Final = {
    *("seed", "deterministic", "erasure_tax", "heat", "prometheus"),
    *("models", "wasm", "interactive", "tty"),
}
"""The parameters that a private node does not support. A batch does not support `budget` either."""


class _RunCommand(TargetCommand):
    """Lists a private node's options apart. `--tasks FILE --help` omits what a batch rejects."""

    def listed_options(self, ctx: click.Context) -> Iterator[tuple[str, click.Option]]:
        is_batch = isinstance(ctx.params.get("tasks"), str)
        private = {option.term for option in _PRIVATE_NODE_ONLY}
        for heading, option in super().listed_options(ctx):
            if heading == BATCHES:
                yield _WITH_TASKS, option
            elif option.name in private:
                yield _WITH_PRIVATE_NODE, option
            elif not (is_batch and option.name in {*_FOREGROUND_ONLY, "budget"}):
                yield heading, option


@click.command(cls=_RunCommand, headings=(_WITH_TASKS, *HEADINGS, _SCHEDULING, _WITH_PRIVATE_NODE))
@target_arguments
@batch_flags
@flags_of(_PRIVATE_NODE_ONLY)
@click.option(
    "--replay",
    cls=Option,
    heading=BATCHES,
    type=click.Path(path_type=Path),
    metavar="RUN",
    help="Answer model calls with the replies in this run directory while the requests match, and "
    "pay only for the others. Someone else's run requires --confine or --vm.",
)
@click.option(
    "--sandboxes",
    cls=Option,
    heading=ISOLATION,
    is_flag=True,
    help="Serve E2B's API to the command, and bill its sandboxes to it. They and their templates' "
    "builds can connect to the hosts of --allow-host.",
)
@job_flags("run")
@image_cache_option
@click.option(
    "--timeout",
    "duration",
    cls=Option,
    heading=LIMITS,
    metavar="TIME",
    help="Time limit for the run, such as 75s. With --tasks, it applies to each job.",
)
@_scheduling_option(
    "--budget",
    metavar="ENERGY",
    help="Energy that all processes of the run share, such as 5J.  [default: the fleet file's "
    "setting, else --energy-max, else 1MJ per GPU, else 10kJ of CPU time for a command or VM, "
    "and 10J for a module]",
)
@_scheduling_option(
    "--power",
    metavar="POWER",
    help="Power cap to use instead of a budget, such as 10W. Credits are issued at this rate, "
    "minus idle and system power. Accounts receive their income_share; a single module "
    "receives everything.",
)
@_scheduling_option(
    "--model-power",
    metavar="POWER",
    help="Cap on the estimated average power of model calls, such as 2kW. Calls are delayed to "
    "stay under it.",
)
@_scheduling_option(
    "--cells",
    type=click.IntRange(1),
    metavar="N",
    help="Number of CPU cores to run workloads on.",
)
@_scheduling_option(
    "--seed",
    type=click.IntRange(0, 2**64 - 1),
    metavar="N",
    help="Random seed for the auction.",
)
@_scheduling_option(
    "--deterministic",
    is_flag=True,
    help="Use virtual time, so that results are exactly reproducible.",
)
@_scheduling_option(
    "--erasure-tax",
    is_flag=True,
    help="Tax commands on the memory that they release, at 4 µJ per KiB. Modules always pay this "
    "tax.",
)
@_scheduling_option(
    "--heat",
    metavar="SENSOR",
    help="Adjust prices and the power cap to a temperature sensor: auto, a file, a directory "
    "laid out like /sys/class, or simulated (computed from the node's power).",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Run directory. A run that it holds moves to DIR/earlier-N. It must not hold a batch, a "
    "run with sandboxes or other files.  [default: runs/NAME-N; none for a module]",
)
@click.option("--json", is_flag=True, help="Print the report as JSON to standard output.")
@click.option(
    "--prometheus",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Write Prometheus metrics to this file every second. Fleets only.",
)
@click.option(
    "--model",
    "models",
    cls=Option,
    heading=MODELS,
    multiple=True,
    metavar="[NAME=]MODEL",
    help="Serve a transformer to a command through the OpenAI API, and charge for its CPU time. "
    "MODEL is hf:OWNER/NAME, a checkpoint directory, or a registered model's name or digest.",
)
@click.option(
    "--wasm",
    cls=Option,
    heading=ISOLATION,
    is_flag=True,
    help="Run SCRIPT.py on CPython for WebAssembly, in the Wasm sandbox.",
)
@click.option(
    "-i",
    "--interactive",
    is_flag=True,
    help="With --tty, send the keyboard to the VM's terminal. Without it, a command always gets "
    "standard input.",
)
@click.option(
    "-t",
    "--tty",
    is_flag=True,
    help="Give a command in a VM a terminal with job control. Without a command, run the image's "
    "entry point or a shell.",
)
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    target: str,
    args: tuple[str, ...],
    budget: str | None,
    power: str | None,
    model_power: str | None,
    duration: str | None,
    cells: int | None,
    seed: int | None,
    deterministic: bool,
    erasure_tax: bool,
    heat: str | None,
    out: Path | None,
    json: bool,
    prometheus: Path | None,
    sandboxes: bool,
    replay: Path | None,
    image_cache_max: str | None,
    wasm: bool,
    interactive: bool,
    tty: bool,
    models: tuple[str, ...],
    **job: Any,  # noqa: ANN401 - the table of job options has the types
) -> int:
    """Run an agent, a batch of tasks or any program on a budget.

    To run a command, put it after `--`. Maxwell meters the command and its child processes, and
    stops them at a limit. SCRIPT.py runs as a sandboxed command (see --confine). With --image and
    no command, the image's entry point runs.

    With --tasks, a batch runs on a private node, and `maxwell resume --run DIR` continues it.
    Limits apply to each job, except for --total-spend-max. Without --solved-min or --pick, it exits
    with 1 unless every task succeeds. `maxwell run --tasks FILE --help` lists only the options that
    a batch accepts.

    A WebAssembly module is a path, pypi:PACKAGE/FILE.wasm or samples:FILE.wasm. Its output and exit
    code are passed through, and a usage summary is printed to standard error.

    A fleet file describes several workloads. Maxwell shows a live table while they run, then prints
    a report and saves it in the run directory.

    \b
    Examples:
      maxwell run --energy-max 50J -- python train.py
      maxwell run --spend-max 0.50USD -- python agent.py
      maxwell run --tasks tasks.csv --total-spend-max 50USD -- agent {prompt}
      maxwell run --sandboxes --allow-host pypi.org -- python harness.py
      maxwell run --vm --energy-max 50J -- python agent.py
      maxwell run --vm -it --energy-max 5kJ
      maxwell run agent.py --energy-max 50J
      maxwell run agent.wasm --energy-max 5J -- --verbose input.txt
      maxwell run fleet.toml --power 12W
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    del replay  # `run_on_private_node` reads it from the context.
    context = click.get_current_context()
    is_command = is_command_target(context, target, args)
    is_script = target.endswith(".py") and not is_command
    _check_node_flags(context, is_batch=job["tasks"] is not None, has_sandboxes=sandboxes)
    if budget is not None and power is not None:
        raise click.UsageError("--budget and --power are mutually exclusive")
    if image_cache_max is not None:
        from maxwell.runtimes.vm.images.cache_limit import set_limit

        set_limit(image_cache_max)
    if sandboxes or job["tasks"] is not None:
        from maxwell.cli.run_tasks import run_on_private_node

        return run_on_private_node(context, job, settings)
    start_logging(settings)
    for key in process_table(job, options_of("run")):
        if wasm and is_enabled({key: True}, "confine"):
            raise click.UsageError(f"--wasm and {FLAG_NAMES[key]} are mutually exclusive")
    if duration is not None:
        check_values({"deadline": duration})
    has_unused_cache = image_cache_max is not None and not requests_vm(job)
    if has_unused_cache and (is_script or is_command or not is_fleet(target)):
        raise click.UsageError("--image-cache-max applies only to VMs and --sandboxes")
    if wasm and not is_script:
        raise click.UsageError("--wasm requires a SCRIPT.py before `--`")
    if interactive or tty:
        workload = "command" if is_command else "other"
        check_terminal_flags(context.params, "script" if is_script and not wasm else workload)
    if is_script and not wasm:
        return run_script(context, settings)
    if is_command:
        return run_command_target(context, settings)
    node: dict[str, object] = {
        key: value
        for key, value in (
            ("budget", budget),
            ("power", power),
            ("model_power", model_power),
            ("duration", duration),
            ("cells", cells),
            ("seed", seed),
            ("deterministic", deterministic or None),
            ("command_erasure_tax", erasure_tax or None),
        )
        if value is not None
    }
    if not wasm and is_fleet(target):
        reject_with_fleet(context, {"args", "models", *job})
        return _run_fleet_file(
            Path(target), node, out, settings, heat=heat, json=json, metrics=prometheus
        )
    if prometheus is not None:
        raise click.UsageError("--prometheus requires a fleet file")
    if models:
        raise click.UsageError("--model applies only to commands")
    if model_power is not None:
        raise click.UsageError("--model-power applies only to commands and fleet files")
    check_flags("run", job, is_command=False)
    from maxwell.config import process_name, single_module
    from maxwell.config.module_resolver import resolve_module

    if wasm:
        from maxwell.cli.script_resolver import sandboxed

        job["name"] = job["name"] or process_name(target)
        target, args, env, dirs = sandboxed(target, args)
        job |= {"env": (*env, *job["env"]), "dirs": (*dirs, *job["dirs"])}
    job |= {"name": job["name"] or None, "env": read_variables(job["env"], job.pop("env_files"))}
    resolve_module(target, Path.cwd())  # Fails early if the module does not exist.
    if budget is None and power is None:
        node["budget"] = job["energy_max"] or BUDGET_DEFAULT
    config = single_module(target, args=args, process=process_table(job), node=node)
    return _run_single(_with_heat(config, heat), out, settings, json=json)


def _check_node_flags(context: click.Context, *, is_batch: bool, has_sandboxes: bool) -> None:
    """Rejects the flags that need a private node if there is none, and the reverse."""
    if is_batch or has_sandboxes:
        mode = "--tasks" if is_batch else "--sandboxes"
        for flag in given_flags(context, _FOREGROUND_ONLY | ({"budget"} if is_batch else set())):
            raise HintedUsage(f"{flag} cannot be used with {mode}", "see `maxwell run --help`")
    if is_batch:
        return
    private = () if has_sandboxes else _PRIVATE_NODE_ONLY
    for_tasks = {o.term for o in private if o.flag and o.flag.heading == BATCHES} | _BATCH_ONLY
    hint = "add `--tasks FILE`, or use `maxwell submit`"
    for flag in given_flags(context, for_tasks):
        advice = "add `--tasks FILE`" if flag == "--replay" else hint  # A node cannot replay.
        raise HintedUsage(f"{flag} requires --tasks", advice)
    for flag in given_flags(context, {option.term for option in private}):
        raise HintedUsage(f"{flag} requires --tasks or --sandboxes", hint)


def _with_heat(config: FleetConfig, sensor: str | None) -> FleetConfig:
    if sensor is None:
        return config
    import msgspec

    from maxwell.config import HeatConfig, check_fleet, sensor_path

    path = sensor_path(sensor, Path.cwd())
    heat = HeatConfig(sensor=path)
    if config.heat is not None:
        heat = msgspec.structs.replace(config.heat, sensor=path)
    changed = msgspec.structs.replace(config, heat=heat)
    check_fleet(changed)
    return changed


def _run_fleet_file(
    path: Path,
    node: dict[str, object],
    out: Path | None,
    settings: Settings,
    *,
    heat: str | None,
    json: bool,
    metrics: Path | None,
) -> int:
    from maxwell.config import load_fleet

    config = _with_heat(load_fleet(path, node_overrides=node), heat)
    if not settings.quiet:
        _announce_vms(config, settings)
        _announce_commands(config)
    run_dir = select_run_directory(out, path.stem)
    return run_and_show(config, path.name, run_dir, settings, json=json, metrics=metrics)


def _announce_vms(config: FleetConfig, settings: Settings) -> None:
    """Prints how many of a fleet's VMs each virtual machine monitor, such as QEMU, will run."""
    vms = [process for process in config.processes if process.vm]
    if not vms:
        return
    from maxwell.cli.ui.vm_progress import local_backend

    backends = {key: local_backend(settings, emulate=key) for key in {p.emulate for p in vms}}
    for backend, count in Counter(backends[process.emulate] for process in vms).items():
        print_note(f"{count:,} {'VM' if count == 1 else 'VMs'} on {backend}")


def _announce_commands(config: FleetConfig) -> None:
    commands = [process for process in config.processes if process.command]
    if not commands:
        return
    from maxwell.engine.drivers.model_calls.warnings import fleet_wide, start_warnings
    from maxwell.engine.drivers.process.launch_setup import command_environment

    for text in fleet_wide((p.name, start_warnings(p, command_environment(p))) for p in commands):
        print_warning(text)


def _run_single(config: FleetConfig, out: Path | None, settings: Settings, *, json: bool) -> int:
    """Runs one module in the foreground with stdio passed through."""
    from maxwell.engine.drivers.wasm.stdio import GuestStreams
    from maxwell.engine.runner.fleet import run_fleet

    run_dir = None if out is None else RunDirectory(out)
    move_notice = None if run_dir is None else claim_run_directory(run_dir, quiet=settings.quiet)
    waiting = WaitingLine(settings)
    # With --json, stdout is reserved for the report.
    streams = GuestStreams(sys.stderr if json else sys.stdout, sys.stderr)

    def pass_through(process: str, stream: str, data: bytes, lost_bytes: int = 0) -> None:
        del process, lost_bytes
        waiting.clear()
        streams.write(stream, data)

    def start() -> None:
        if run_dir is None:
            return
        run_dir.clear()  # Only now is an earlier run moved away, so a failed start leaves it.
        if move_notice is not None:
            waiting.clear()
            print_note(move_notice)

    # After an interrupt, do not block indefinitely on a stalled reader.
    timeout_s: float | None = INTERRUPTED_S
    try:
        report = run_fleet(
            config,
            out=out,
            on_view=lambda view: waiting.clear(),
            on_output=pass_through,
            on_compile=waiting.on_compile,
            on_measure=waiting.on_measure,
            on_start=start,
            streams=streams,
        )
        if not report.record.interrupted:
            timeout_s = None
    except BaseException:
        if run_dir is not None:
            run_dir.remove_unused()
        raise
    finally:
        waiting.clear()
        unread = streams.close(timeout_s=timeout_s)
    report = report.with_warnings(stream_warnings(unread, streams.failures))
    saved = save(report, out)
    if run_dir is not None:
        run_dir.release()
    if json:
        sys.stdout.write(report.to_text())
    if not settings.quiet:
        from maxwell.views.exit_summary import exit_summary_lines

        for line in exit_summary_lines(report):
            print_note(f"maxwell: {line}")
        power = power_text(config, report)
        if power is not None:
            print_note(f"maxwell: power {power}")
    for warning in report.warnings:
        print_warning(warning)
    if any(isinstance(error, BrokenPipeError) for error in streams.failures.values()):
        return EXIT_PIPE
    is_complete = saved and "stdout" not in streams.failures
    return single_exit_code(report) if is_complete else EXIT_INTERNAL


def stream_warnings(unread_bytes: int, failures: Mapping[str, OSError]) -> tuple[str, ...]:
    from maxwell.units import format_bytes

    warnings = [
        f"failed to write to {stream}: {error.strerror}"
        for stream, error in failures.items()
        if not isinstance(error, BrokenPipeError)
    ]
    if unread_bytes:
        warnings.append(f"discarded {format_bytes(unread_bytes)} of unread process output")
    return tuple(warnings)
