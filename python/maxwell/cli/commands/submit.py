"""`maxwell submit`: submits work to a daemon."""

from __future__ import annotations

import os
import shlex
from typing import TYPE_CHECKING, Any, Final, cast

import click

from maxwell.cli.daemon_connection import connect, json_option, node_option
from maxwell.cli.options.help_layout import Option
from maxwell.cli.options.job import (
    batch_flags,
    check_flags,
    job_flags,
    read_variables,
    reject_with_fleet,
    target_arguments,
)
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.options.workload_argument import TargetCommand, is_command_target, is_fleet
from maxwell.cli.ui.console import print_json, print_lines, print_note, print_warning
from maxwell.cli.ui.process_notices import announce
from maxwell.cli.ui.vm_progress import show_vm_preparation
from maxwell.config.job_options import ENVIRONMENT, HEADINGS
from maxwell.config.job_rules import requests_vm
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from maxwell.client.submission import Terms
    from maxwell.client.sync import SyncNode
    from maxwell.client.upload_selection import UploadFile
    from maxwell.records.api.models import Submission
    from maxwell.records.api.node_address import Address

UPLOAD_NOTICE_BYTES: Final = 16 << 20
"""Minimum upload size that gets a progress message; it often takes over a second."""


@click.command(cls=TargetCommand, headings=HEADINGS)
@target_arguments
@batch_flags
@job_flags("submit")
@click.option(
    "--wait",
    is_flag=True,
    help="Wait for the process and pass through its input, output and exit code. Ctrl-C stops "
    "the process. A batch exits with 1 if a job fails. A fleet file exits with 0 even if a process "
    "outside a batch fails; use `maxwell wait NAME` for its exit code.",
)
@click.option(
    "--carry",
    cls=Option,
    heading=ENVIRONMENT,
    is_flag=True,
    help="Allow a command to run on any cluster node, using that node's programs and "
    "environment. The working directory is copied there, and changes are copied back on "
    "exit. Most VMs can move between nodes without it. Outside a cluster, the command runs "
    "in place, with the node's environment.",
)
@json_option
@node_option
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    target: str,
    wait: bool,
    json: bool,
    node: str | None,
    **options: Any,  # noqa: ANN401 - `Terms` has the types
) -> int:
    """Submit a job, a batch of tasks or a fleet file to a node.

    Accepts the same targets as `maxwell run`. Prints the name of each accepted process and returns
    without waiting. Use `maxwell logs -f NAME` to follow the output.

    On a local node, a command inherits the current directory and environment. On a remote node, it
    uses the node's environment and the directory set by --workdir. A VM on a remote node gets a
    copy of the local directory instead, and --wait downloads its results.

    \b
    Examples:
      maxwell submit --name trainer --energy-max 50J -- python train.py
      maxwell submit agent.wasm --energy-max 5J -- --verbose input.txt
      maxwell submit --vm --wait --energy-max 50J -- python agent.py
      maxwell submit --count 500 --parallel 4 -- sh -c 'gzip $MAXWELL_INDEX.csv'
      maxwell submit --tasks tasks.csv --total-spend-max 50USD -- agent {prompt}
      sort < big.txt | maxwell submit --wait filter.wasm
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    if wait and options["restart"] == "always":
        raise click.UsageError(
            "--wait and --restart always are mutually exclusive: the job would never finish"
        )
    if wait and json:
        raise click.UsageError(
            "--wait and --json are mutually exclusive; use `maxwell wait --json` after submitting"
        )
    client = connect(node)
    work = build_work(target, options, client.address)
    return send_work(client, work, settings, wait=wait, json=json)


def build_work(target: str, options: dict[str, Any], address: Address) -> Submission:
    """Checks the command line's job options, and turns them into a submission."""
    from maxwell.batch.runs.work import split_inputs
    from maxwell.client.submission import Shell, build_submission, fleet_submission

    context = click.get_current_context()
    is_command = is_command_target(context, target, options["args"])
    is_script = target.endswith(".py") and not is_command
    is_module = not (is_command or is_script or is_fleet(target))
    if options["cwd"] is not None and is_script:
        raise click.UsageError("--workdir applies only to commands")
    if options["preload"] and is_script:
        raise ConfigError(
            "--preload cannot be used with SCRIPT.py, which is always sandboxed",
            code="MX1009",
            hint=f"to run it without a sandbox, use `-- python {target}`",
        )
    if options.get("carry") and is_module:
        raise click.UsageError(
            "--carry applies only to commands; modules are transferred automatically"
        )
    if not (is_command or is_script or is_module):
        reject_with_fleet(context, options)
        return fleet_submission(target)
    options["confine"] |= is_script
    _check_flags(options, is_command=not is_module)
    if 0 < (bid := options["bid"] or 0) < 1:
        print_warning(
            f"--bid {bid:g} is below the minimum price of 1, so the process will get no CPU time"
        )
    options["vary"] = _read_vary(options["vary"]) if options["vary"] else None
    options["stdin"], options["files"] = split_inputs(options["stdin"])
    assigned = [text.partition("=")[0] for text in options["env"] if "=" in text]
    shell = Shell(assigned, options.pop("env_files"), _print_note)
    options["env"] = read_variables(options["env"], shell.env_files)
    terms = cast("Terms", options)
    program = _script_command(target, terms, address) if is_script else [target]
    return build_submission(target if is_module else program, terms, address, print_warning, shell)


def send_work(
    client: SyncNode, work: Submission, settings: Settings, *, wait: bool, json: bool
) -> int:
    """Submits work, and either waits for it or prints its names. Returns the exit code."""
    with client:
        if wait:
            from maxwell.cli.attach_stdio import run_attached

            _show_notices(client, settings)
            return run_attached(client, work, settings)
        names = start_work(client, work, settings)
    if json:
        print_json({"processes": names})
    else:
        print_lines(names)
    return 0


def start_work(client: SyncNode, work: Submission, settings: Settings) -> list[str]:
    _show_notices(client, settings)
    with show_vm_preparation(client, work, settings):
        names = [process.name for process in client.send(work)]
    if names:
        announce(client, work, names, settings)
    return names


def _show_notices(client: SyncNode, settings: Settings) -> None:
    if settings.progress and not settings.quiet:
        client.on_send = _report_upload
    client.on_warning = print_warning


def _read_vary(texts: tuple[str, ...]) -> dict[str, list[str]]:
    """Parses `--vary` as a race does, but without its ranges and the advice to use them."""
    from maxwell.race.grid import parse_vary

    examples = """model=a,b or 'shape="[8,8]","[4,4]"'"""
    hint = f"give each name one list without empty values, such as {examples}"
    try:
        axes = parse_vary(texts)
    except ConfigError as error:
        raise ConfigError(error.message, code="MX1006", hint=hint) from error
    lists: dict[str, list[str]] = {}
    for name, axis in axes.items():
        if not isinstance(axis, list):
            problem = f"--vary: {name[:80]!r} has a range, which only a race can sample"
            raise ConfigError(problem, code="MX1006", hint=hint)
        lists[name] = axis
    return lists


def _check_flags(options: dict[str, Any], *, is_command: bool) -> None:
    if options["vary"] and options["tasks"] is None:
        raise click.UsageError("--vary requires --tasks; for repetitions, add --repeat N")
    if options["pick"] not in (None, "none") and not options["vary"]:
        raise click.UsageError("--pick requires --tasks and --vary, such as --vary model=a,b,c")
    if options["repeat"] is not None and options["tasks"] is None:
        raise click.UsageError("--repeat requires --tasks; to repeat one command, use --count N")
    if options["tasks"] is not None:
        if options.get("count") is not None:
            raise click.UsageError("--tasks and --count are mutually exclusive")
        options = {**options, "count": 1}  # Stands in for the size of the list, still unread.
    check_flags("submit", options, is_command=is_command)


def _script_command(script: str, terms: Terms, address: Address) -> list[str]:
    """Returns the interpreter and the path that run a Python script on a node."""
    from maxwell.cli.script_resolver import VM_PYTHON, find_python, find_script

    if requests_vm(terms):
        return [VM_PYTHON, find_script(script, is_relative=True)]
    if address.is_remote:
        from maxwell.client.upload_selection import GRANT_HINT

        raise ConfigError(
            f"cannot run local script {script} on a remote node",
            code="MX2023",
            hint=GRANT_HINT
            if address.grant
            else "copy the script to the node's machine, then submit it with `--workdir "
            f"DIR -- python3 {shlex.quote(os.path.basename(script))}`",
        )
    return [str(find_python(os.environ)), find_script(script)]


def _report_upload(content: UploadFile) -> None:
    if content.size >= UPLOAD_NOTICE_BYTES:
        print_note(f"maxwell: sending {content.path}, {content.size >> 20:,} MiB")


def _print_note(text: str) -> None:
    print_note(f"maxwell: {text}")
