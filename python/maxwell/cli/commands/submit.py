"""`maxwell submit`: submits work to a daemon."""

from __future__ import annotations

import os
import shlex
import sys
from typing import TYPE_CHECKING, Final, Literal

import click

from maxwell.cli.daemon_connection import connect, json_option, node_option, print_json
from maxwell.cli.options.job import (
    files_to_mask,
    job_options,
    read_variables,
    vm_flag,
)
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.options.workload_argument import TargetCommand, is_command_target, is_fleet
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.cli.ui.process_notices import announce
from maxwell.cli.ui.vm_progress import show_vm_preparation
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from maxwell.api.models import Submission
    from maxwell.client.submission import Terms
    from maxwell.client.upload_selection import UploadFile

UPLOAD_NOTICE_BYTES: Final = 16 << 20
"""Minimum upload size that gets a progress message; it often takes over a second."""


@click.command(cls=TargetCommand)
@job_options
@click.option(
    "--wait",
    is_flag=True,
    help="Wait for the process and pass through its input, output and exit code. Ctrl-C stops "
    "the process. A batch exits with 1 if a job fails. A fleet file exits with 0 even if a process "
    "outside a batch fails; use `maxwell wait NAME` for its exit code.",
)
@click.option(
    "--funds",
    "--budget",
    "funds",
    metavar="ENERGY",
    help="Initial balance, such as 5J. Does not limit model calls.  [default: 20J, refilled up "
    "to --energy-max, or up to 10kJ with --spend-max]",
)
@click.option(
    "--account",
    metavar="NAME",
    help="Account that pays for the job.  [default: the `default` account]",
)
@click.option(
    "--urgency",
    type=click.FloatRange(0, 1),
    metavar="0..1",
    help="Urgency of the automatic bid, which is urgency × balance / horizon.  [default: 0.5]",
)
@click.option(
    "--bid", type=float, metavar="PRICE", help="Fixed bid in credits per microjoule, such as 1.5."
)
@click.option(
    "--input",
    "inputs",
    multiple=True,
    metavar="FILE[:GUEST]",
    help="File to use as standard input. With :GUEST, make the file available to a module at "
    "that path instead, such as x.txt:/data/x.txt.",
)
@click.option(
    "--folder",
    metavar="DIR",
    help="Working directory of a command. Required for a remote node, except with --vm. With a "
    "grant, it is a local directory to upload.  [default: the current directory]",
)
@click.option(
    "--carry",
    is_flag=True,
    help="Allow a command to run on any cluster node, using that node's programs and "
    "environment. The working directory is copied there, and changes are copied back on "
    "exit. Most VMs can move between nodes without it.",
)
@click.option(
    "--request",
    "requests",
    multiple=True,
    metavar="NAME",
    help="Allow a module to use this outbound request rule from the node's configuration.",
)
@click.option(
    "--model",
    "models",
    multiple=True,
    metavar="NAME",
    help="Allow the job to call this model from the node's configuration. A command calls a "
    "transformer through the OpenAI API.",
)
@click.option(
    "--reward",
    "rewards",
    multiple=True,
    metavar="NAME",
    help="Allow the job to earn this reward from the node's configuration.",
)
@click.option(
    "--count",
    type=click.IntRange(1),
    metavar="N",
    help="Run a batch of N jobs, NAME-1 to NAME-N, each with its number in MAXWELL_INDEX. Funds "
    "and limits apply to each job.",
)
@click.option(
    "--parallel",
    type=click.IntRange(1),
    metavar="N",
    help="Run at most N jobs of the batch at once and queue the rest.  [default: all, up to 1024]",
)
@click.option("--deadline", metavar="TIME", help="Time limit for the process, such as 75s.")
@click.option("--top-up", is_flag=True, help="Refill the process's balance from its account.")
@click.option(
    "--restart",
    type=click.Choice(["never", "lost", "on-failure", "always"]),
    help="Restart policy: never, when the process is lost to a worker or node failure, when it "
    "fails, or whenever it exits.  [default: never]",
)
@click.option(
    "--retries",
    type=click.IntRange(0),
    metavar="N",
    help="Maximum number of restarts with --restart on-failure.  [default: 3]",
)
@click.option(
    "--on-broke",
    type=click.Choice(["kill", "pause"]),
    help="Kill the job when it runs out of credits, or pause it until `maxwell fund`.  "
    "[default: kill]",
)
@click.option(
    "--pause-reserve",
    metavar="ENERGY",
    help="Part of the job's funds to set aside for rent while it is paused.  [default: 10 "
    "minutes of rent, between 10% and 50% of the funds]",
)
@json_option
@node_option
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    target: str,
    args: tuple[str, ...],
    wait: bool,
    name: str | None,
    funds: str | None,
    account: str | None,
    urgency: float | None,
    bid: float | None,
    confine: bool,
    env: tuple[str, ...],
    dirs: tuple[str, ...],
    inputs: tuple[str, ...],
    folder: str | None,
    carry: bool,
    requests: tuple[str, ...],
    models: tuple[str, ...],
    rewards: tuple[str, ...],
    memory_max: str | None,
    spend_max: str | None,
    energy_max: str | None,
    env_files: tuple[str, ...],
    count: int | None,
    parallel: int | None,
    deadline: str | None,
    top_up: bool,
    restart: Literal["never", "lost", "on-failure", "always"] | None,
    retries: int | None,
    cores: int | Literal["all"] | None,
    on_broke: Literal["kill", "pause"] | None,
    pause_reserve: str | None,
    allow_hosts: tuple[str, ...],
    model_servers: tuple[str, ...],
    vm: bool,
    image: str | None,
    emulate: bool,
    json: bool,
    node: str | None,
) -> int:
    """Submit a command, a module or a fleet file to a node.

    Accepts the same targets as `maxwell run`. Prints the name of each accepted process and returns
    without waiting. Use `maxwell logs -f NAME` to follow the output.

    On a local node, a command inherits the current directory and environment. On a remote node, it
    uses the node's environment and the directory set by --folder. A VM on a remote node gets a copy
    of the local directory instead, and --wait downloads its results.

    \b
    Examples:
      maxwell submit --name trainer --funds 50J -- python train.py
      maxwell submit agent.wasm --funds 5J -- --verbose input.txt
      maxwell submit --vm --wait --funds 50J -- python agent.py
      maxwell submit --count 500 --parallel 4 -- sh -c 'gzip $MAXWELL_INDEX.csv'
      sort < big.txt | maxwell submit --wait filter.wasm
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    from maxwell.client.submission import fleet_submission, submission

    if urgency is not None and bid is not None:
        raise click.UsageError("--urgency and --bid are mutually exclusive")
    if wait and restart == "always":
        raise click.UsageError(
            "--wait and --restart always are mutually exclusive: the job would never finish"
        )
    if wait and json:
        raise click.UsageError(
            "--wait and --json are mutually exclusive; use `maxwell wait --json` after submitting"
        )
    if bid is not None and 0 < bid < 1:
        print_warning(
            f"--bid {bid:g} is below the minimum price of 1, so the process will get no CPU time"
        )
    stdin, files = _read_inputs(inputs)
    terms: Terms = {
        "args": args,
        "name": name,
        "funds": funds,
        "account": account,
        "urgency": urgency,
        "bid": bid,
        "dirs": dirs,
        "stdin": stdin,
        "files": files,
        "cwd": folder,
        "carry": carry,
        "requests": requests,
        "models": models,
        "rewards": rewards,
        "memory_max": memory_max,
        "spend_max": spend_max,
        "energy_max": energy_max,
        "count": count,
        "parallel": parallel,
        "deadline": deadline,
        "top_up": top_up,
        "restart": restart,
        "retries": retries,
        "cores": cores,
        "on_broke": on_broke,
        "pause_reserve": pause_reserve,
        "allow_hosts": allow_hosts,
        "model_servers": model_servers,
        "vm": vm,
        "image": image,
        "emulate": emulate,
    }
    variables = read_variables(env, env_files)
    environ = {**os.environ, **variables}
    is_command = is_command_target(click.get_current_context(), target, args)
    is_script = target.endswith(".py") and not is_command
    if folder is not None and not is_command:
        raise click.UsageError("--folder applies only to commands")
    if carry and not is_command and not is_script:
        raise click.UsageError(
            "--carry applies only to commands; modules are transferred automatically"
        )
    if is_command or is_script or not is_fleet(target):
        _check_option_combinations(terms, is_command=is_command or is_script)
    client = connect(node)
    is_remote = client.address.is_remote
    work: Submission
    if is_command or is_script:
        is_vm = bool(vm_flag(terms))
        is_isolated = confine or is_script or is_vm
        for flag, value in (("--dir", dirs), ("--allow-host", allow_hosts)):
            if value and not is_isolated:
                raise click.UsageError(f"{flag} requires --confine or --vm when running a command")
        words = [target]
        if is_script and is_vm:
            from maxwell.cli.script_resolver import VM_PYTHON, find_script

            words = [VM_PYTHON, find_script(target, is_relative=True)]
        elif is_script:
            from maxwell.cli.script_resolver import find_python, find_script

            if is_remote:
                from maxwell.client.upload_selection import GRANT_HINT

                raise ConfigError(
                    f"cannot run local script {target} on a remote node",
                    code="MX2023",
                    hint=GRANT_HINT
                    if client.address.grant
                    else "copy the script to the node's machine, then submit it with `--folder "
                    f"DIR -- python3 {shlex.quote(os.path.basename(target))}`",
                )
            words = [str(find_python(os.environ)), find_script(target)]
        terms["confine"] = is_isolated
        terms["env"] = variables if terms["confine"] or is_remote or carry else environ
        # A remote node may have different programs installed.
        if client.address.socket:
            from maxwell.executor.program_check import check_program

            if not is_vm:  # A VM looks the program up in its image.
                check_program(words[0], environ, folder)
            if terms["confine"]:
                # Relative paths also apply to the copy of a carried directory.
                base = os.path.realpath(folder or ".")
                terms["masked_files"] = [os.path.relpath(p, base) for p in files_to_mask(env_files)]
            if terms["confine"] and not carry and (spend_max or energy_max or model_servers):
                from maxwell.gateway.environment import with_providers

                # The gateway needs the submitter's keys; the sandbox gets substitutes.
                terms["env"] = with_providers(variables, environ)
        work = submission(words, terms, is_away=is_remote)
    elif confine:
        raise click.UsageError("--confine applies only to commands; modules are always sandboxed")
    elif is_fleet(target):
        if options := _process_options(click.get_current_context()):
            raise click.UsageError(
                f"{', '.join(options)} cannot be used with a fleet file; configure each process in "
                "the file"
            )
        work = fleet_submission(target)
    else:
        terms["env"] = variables
        work = submission(target, terms)
    if settings.progress and not settings.quiet:
        client.on_send = _report_upload
    client.on_warning = print_warning
    with client:
        if wait:
            from maxwell.cli.attach_stdio import run_attached

            return run_attached(client, work, settings)
        with show_vm_preparation(client, work, settings):
            names = [process.name for process in client.send(work)]
        announce(client, work, names, settings)
    if json:
        print_json({"processes": names})
    else:
        sys.stdout.writelines(f"{name}\n" for name in names)
    return 0


def _check_option_combinations(terms: Terms, *, is_command: bool) -> None:
    """Rejects options that conflict. The node would also reject them, but by their TOML keys.

    Raises:
        ConfigError: MX1009.
    """
    restart, count, parallel = terms.get("restart"), terms.get("count"), terms.get("parallel")
    conflicts = {
        "--retries requires --restart on-failure": terms.get("retries") is not None
        and restart != "on-failure",
        "--pause-reserve requires --on-broke pause": terms.get("pause_reserve") is not None
        and terms.get("on_broke") != "pause",
        "--parallel requires --count": parallel is not None and count is None,
        "--parallel cannot be less than --count with --restart always: queued jobs would never "
        "start": restart == "always" and parallel is not None and parallel < (count or 0),
    }
    if is_command:
        unsupported = {"--request": terms.get("requests")}
    else:
        unsupported = {
            "--cores": terms.get("cores"),
            "--spend-max": terms.get("spend_max"),
            "--allow-host": terms.get("allow_hosts"),
            "--model-server": terms.get("model_servers"),
            vm_flag(terms): vm_flag(terms),
        }
    for flag, value in unsupported.items():
        conflicts[f"{flag} applies only to {'modules' if is_command else 'commands'}"] = bool(value)
    for message, applies in conflicts.items():
        if applies:
            raise ConfigError(message, code="MX1009")


def _process_options(context: click.Context) -> list[str]:
    """Returns the names of the given options that apply to one process rather than a fleet."""
    return [
        "ARGS" if parameter.name == "args" else "/".join(parameter.opts)
        for parameter in context.command.params
        if parameter.name in context.params.keys() - {"target", "wait", "json", "node"}
        and context.params[parameter.name] not in (None, ())
        and context.params[parameter.name] is not False
    ]


def _report_upload(content: UploadFile) -> None:
    """Prints a progress message for a large upload."""
    if content.size >= UPLOAD_NOTICE_BYTES:
        print_note(f"maxwell: sending {content.path}, {content.size >> 20:,} MiB")


def _read_inputs(texts: tuple[str, ...]) -> tuple[str | None, dict[str, str]]:
    """Parses the `--input` options.

    Returns the file to use as stdin, if any, and a map from each path inside the job to the local
    file that provides it.
    """
    files: dict[str, str] = {}
    streams: list[str] = []
    for text in texts:
        file, colon, guest = text.rpartition(":")
        if colon and guest.startswith("/"):
            if guest in files:
                raise click.UsageError(f"--input: duplicate guest path {guest}")
            files[guest] = file
        else:
            streams.append(text if text.startswith("cache:") else os.path.abspath(text))
    if len(streams) > 1:
        raise click.UsageError(
            "--input: only one file can be standard input; pass other files as FILE:/guest/path"
        )
    return (streams[0] if streams else None), files
