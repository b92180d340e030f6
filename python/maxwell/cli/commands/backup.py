"""`maxwell backup` and `maxwell restore`: back up and restore a node's state database."""

from __future__ import annotations

import time
from pathlib import Path

import click

from maxwell.cli.daemon_connection import node_option
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.errors import ConfigError


def state_directory(node: str | None) -> Path:
    """Returns the state directory of the selected node.

    Raises:
        ConfigError: MX1000 if the node is remote.
    """
    from maxwell.records.api.node_address import find_node

    address = find_node(node)
    if not address.socket:
        raise ConfigError(
            "cannot back up or restore a remote node",
            hint="run this command on the node's machine, and pass its state directory to --node",
        )
    return Path(address.socket).parent


@click.command()
@click.argument("file", type=click.Path(path_type=Path), required=False)
@node_option
@common_options
@click.pass_obj
def command(settings: Settings, *, file: Path | None, node: str | None) -> int:
    """Back up the state database of a running or stopped node to FILE.

    The backup has mode 0600. It holds accounts, grants, usage and jobs. The environment variables
    of unfinished jobs, such as API keys, are encrypted with the signing key. It does not hold that
    key, which `maxwell restore` needs, nor audit records, logs, job files, the API token or TLS
    keys.

    FILE defaults to maxwell-DATE-TIME.db in the current directory.
    """
    from maxwell.market.receipts.key import format_public_key
    from maxwell.node.storage.backups import back_up

    target = file or Path(time.strftime("maxwell-%Y%m%d-%H%M%S.db"))
    public_key, is_migrated = back_up(state_directory(node), target.absolute())
    if is_migrated:
        print_warning(
            "releases before 0.7.0 cannot decrypt this backup; to be able to downgrade, also back "
            "up with the release that last ran the node"
        )
    if not settings.quiet:
        for line in (
            f"backed up accounts, grants, usage and jobs to {target} (mode 0600)",
            "not included: signing key, audit records, logs, job files, API token, TLS keys",
            f"restoring needs the signing key {format_public_key(public_key)}",
            "back up node.key separately; `maxwell key --json` shows its path",
        ):
            print_note(f"maxwell: {line}")
    return 0


@click.command()
@click.argument("file", type=click.Path(path_type=Path), required=False)
@click.option(
    "--key",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Install this signing key, the original machine's node.key. Never replaces another key.",
)
@click.option(
    "--new-key",
    is_flag=True,
    help="Restore without the original signing key. Existing grants become invalid, and unfinished "
    "jobs with environment variables are cancelled.",
)
@node_option
@common_options
@click.pass_obj
def restore(
    settings: Settings, *, file: Path | None, key: Path | None, new_key: bool, node: str | None
) -> int:
    """Restore a stopped node's state database from the backup FILE.

    Everything earned, spent and submitted since the backup is lost. The previous database is kept
    as node.db.replaced. If you replaced node.db with an older copy yourself, omit FILE to confirm
    the rollback.

    The node's signing key must be on this machine or be given with --key.
    """
    from maxwell.market.receipts.key import key_path
    from maxwell.node.storage import backups

    if key is not None and new_key:
        raise click.UsageError("--key and --new-key are mutually exclusive")
    since, until, moved, cancelled = backups.restore(
        state_directory(node), file, key_file=key, new_key=new_key
    )
    if new_key:
        print_warning(f"grants that were not signed with {key_path()} are no longer valid")
    if cancelled:
        print_warning(f"jobs and batches cancelled for lack of their variables: {cancelled}")
    if moved is not None:
        print_warning(f"moved audit records signed with another key to {moved}")
    if not settings.quiet:
        last = f"; the node was last active at {until}" if until > since else ""
        print_note(f"maxwell: restored the state of {since}{last}")
        print_note("maxwell: all later activity is forgotten")
        print_note("maxwell: restartable jobs of that time will run again, and can spend again")
        if key is not None:
            print_note(f"maxwell: the signing key is installed at {key_path()}")
    return 0
