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
)
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.options.workload_argument import TargetCommand, is_command_target, is_fleet
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.cli.ui.notices import announce
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from maxwell.api.models import Submission
    from maxwell.client.upload_selection import UploadFile

UPLOAD_NOTICE_BYTES: Final = 16 << 20
"""Minimum upload size that gets a progress message; it often takes over a second."""


@click.command(cls=TargetCommand)
@job_options
@click.option(
    "--wait",
    is_flag=True,
    help="Pass input, output and exit code through as `maxwell run` does; Ctrl-C ends the process.",
)
@click.option(
    "--funds",
    "--budget",
    "funds",
    metavar="ENERGY",
    help="Its opening purse, such as 5J; it does not limit model calls.  [default: 20J, refilled "
    "up to --energy-max, or up to 10kJ with --spend-max]",
)
@click.option("--account", metavar="NAME", help="Who pays.  [default: the account `default`]")
@click.option(
    "--urgency",
    type=click.FloatRange(0, 1),
    metavar="0..1",
    help="It bids urgency × purse / horizon.  [default: 0.5]",
)
@click.option(
    "--bid", type=float, metavar="PRICE", help="Bid in credits a microjoule, such as 1.5."
)
@click.option(
    "--input",
    "inputs",
    multiple=True,
    metavar="FILE[:GUEST]",
    help="Its standard input; or a file that a module finds at a path, such as x.txt:/data/x.txt.",
)
@click.option(
    "--folder",
    metavar="DIR",
    help="Command: where it works.  [default: this folder; on another machine it must be given]",
)
@click.option(
    "--carry",
    is_flag=True,
    help="Command: any node of a cluster may run it, with that one's programs and environment. "
    "Its folder goes along, and what it has written is there at its end.",
)
@click.option(
    "--request",
    "requests",
    multiple=True,
    metavar="NAME",
    help="Module: outbound requests that it may make, by their name in the node's file.",
)
@click.option(
    "--model",
    "models",
    multiple=True,
    metavar="NAME",
    help="Module: a model of the node's file that it may have run.",
)
@click.option(
    "--reward",
    "rewards",
    multiple=True,
    metavar="NAME",
    help="A reward of the node's file that it works for.",
)
@click.option("--deadline", metavar="TIME", help="How long it may live, such as 75s.")
@click.option("--top-up", is_flag=True, help="Refill its purse from its account.")
@click.option(
    "--restart",
    type=click.Choice(["never", "lost", "always"]),
    help="When it is started again.  [default: never]",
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
    deadline: str | None,
    top_up: bool,
    restart: Literal["never", "lost", "always"] | None,
    json: bool,
    node: str | None,
) -> int:
    """Hand a module, a command or all processes of a fleet file to a node.

    Prints the process's name when it is admitted, and leaves it to the node: `maxwell logs -f NAME`
    follows it. What is named is as for `maxwell run`. A command has this folder and environment; on
    another machine it has that one's, and --folder says which.

    \b
      maxwell submit agent.wasm --funds 5J -- --verbose input.txt
      maxwell submit --name trainer --funds 50J -- python train.py
      sort < big.txt | maxwell submit --wait filter.wasm
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    from maxwell.client.submission import Terms, fleet_submission, submission

    if urgency is not None and bid is not None:
        raise click.UsageError("--urgency and --bid exclude each other")
    if wait and restart == "always":
        raise click.UsageError("--wait and --restart always exclude each other: it never ends")
    if wait and json:
        raise click.UsageError("--wait and --json exclude each other: `maxwell wait --json`")
    if bid is not None and 0 < bid < 1:
        print_warning(f"--bid {bid:g} is below the lowest price of 1: it gets no slice")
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
        "deadline": deadline,
        "top_up": top_up,
        "restart": restart,
    }
    named = read_variables(env, env_files)
    environ = {**os.environ, **named}
    is_command = is_command_target(click.get_current_context(), target, args)
    is_script = target.endswith(".py") and not is_command
    if folder is not None and not is_command:
        raise click.UsageError("--folder is for a command")
    if carry and not is_command and not is_script:
        raise click.UsageError("--carry is for a command: modules go along by themselves")
    client = connect(node)
    is_away = client.address.is_remote
    work: Submission
    if is_command or is_script:
        if dirs:
            raise click.UsageError("--dir is for a module: a command has a working folder")
        words = [target]
        if is_script:
            from maxwell.cli.run_script import find_python, find_script

            if is_away:
                raise ConfigError(
                    f"{target} runs in its folder, and the node is on another machine",
                    code="MX2023",
                    hint="copy it there, and name that folder: "
                    f"`--folder /there -- python3 {shlex.quote(os.path.basename(target))}`",
                )
            words = [str(find_python(os.environ)), find_script(target)]
        terms["confine"] = confine or is_script
        terms["env"] = named if terms["confine"] or is_away or carry else environ
        # A remote node may have different programs installed.
        if client.address.socket:
            from maxwell.executor.program_check import check_program

            check_program(words[0], environ, folder)
            if terms["confine"]:
                # Relative paths also apply to the copy of a carried directory.
                base = os.path.realpath(folder or ".")
                terms["masked_files"] = [os.path.relpath(p, base) for p in files_to_mask(env_files)]
            if terms["confine"] and not carry and (spend_max or energy_max):
                from maxwell.gateway.environment import with_providers

                # The gateway needs the submitter's keys; the sandbox gets substitutes.
                terms["env"] = with_providers(named, environ)
        work = submission(words, terms, is_away=is_away)
    elif confine:
        raise click.UsageError("--confine is for a command: modules always are in a sandbox")
    elif is_fleet(target):
        if given := _process_options(click.get_current_context()):
            raise click.UsageError(
                f"{', '.join(given)}: options and ARGS are for one process; a fleet file says "
                "them for each"
            )
        work = fleet_submission(target)
    else:
        terms["env"] = named
        work = submission(target, terms)
    if settings.progress and not settings.quiet:
        client.on_send = _report_upload
    with client:
        if wait:
            from maxwell.cli.submit_wait import run_attached

            return run_attached(client, work, settings)
        names = [process.name for process in client.send(work)]
        announce(client, work, names, settings)
    if json:
        print_json({"processes": names})
    else:
        sys.stdout.writelines(f"{name}\n" for name in names)
    return 0


def _process_options(context: click.Context) -> list[str]:
    """Returns the names of the options that the user set and that configure a single process."""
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
    """Parses `--input` into the stdin file and a map from the job's paths to local files."""
    files: dict[str, str] = {}
    streams: list[str] = []
    for text in texts:
        file, colon, guest = text.rpartition(":")
        if colon and guest.startswith("/"):
            if guest in files:
                raise click.UsageError(f"--input: {guest} is given twice")
            files[guest] = file
        else:
            streams.append(text if text.startswith("cache:") else os.path.abspath(text))
    if len(streams) > 1:
        raise click.UsageError(
            "--input: there is one standard input; FILE:/path/there hands over others"
        )
    return (streams[0] if streams else None), files
