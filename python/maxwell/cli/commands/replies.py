"""`maxwell replies`: prints the language model replies that sponsors paid for."""

from __future__ import annotations

from pathlib import Path

import click
import msgspec

from maxwell.cli.commands.why import chosen_run
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_hint, print_note, printable
from maxwell.cli.ui.transformer_proof_output import print_json, quote_lines
from maxwell.errors import ConfigError, choices_hint
from maxwell.records.json_integers import to_json
from maxwell.records.segments import find_records
from maxwell.units import format_energy
from maxwell.views.paid_replies import node_event_logs, read_paid_replies


@click.command()
@click.argument("directory", metavar="[DIR]", type=click.Path(path_type=Path), required=False)
@click.option("--reward", metavar="NAME", help="Print only the replies of this reward.")
@click.option("--json", is_flag=True, help="Print one JSON object per line.")
@common_options
@click.pass_obj
def command(settings: Settings, *, directory: Path | None, reward: str | None, json: bool) -> int:
    """Print the model replies that sponsors paid for, and how each was verified.

    DIR is a run directory or a node's state directory, and defaults to the latest run. Use
    `maxwell audit` to verify its records.
    """
    records = None if directory is None else find_records(directory)
    logs = [chosen_run(directory, settings).events] if records is None else node_event_logs(records)
    count = 0
    rewards: set[str] = set()
    for reply in read_paid_replies(logs):
        rewards.add(reply.reward)
        if reward not in (None, reply.reward):
            continue
        count += 1
        if json:
            print_json(to_json(msgspec.structs.asdict(reply)))
            continue
        text = (
            f"{reply.reward}, line {reply.line}: {reply.label}; paid "
            f"{format_energy(reply.paid_credits)} to {reply.process}\n"
            f"{quote_lines(reply.prompt, '  > ')}\n"
            f"{quote_lines(reply.reply_with_special_tokens or reply.reply)}\n"
        )
        click.echo(printable(text))
    if reward is not None and rewards and not count:
        hint = choices_hint(reward, rewards)
        raise ConfigError(f"no paid replies for reward {reward!r}", hint=hint)
    if not count and not settings.quiet:
        print_note("no paid replies" + ("" if reward is None else f" for reward {reward!r}"))
        if records is not None:
            print_hint("in a cluster, only the node that owns a reward records its replies")
    return 0
