"""`maxwell key`: prints the public half of the node's receipt signing key."""

from __future__ import annotations

import os

import click

from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import print_json, print_warning


@click.command()
@click.option("--json", is_flag=True, help="Print as JSON, with the path of the private key.")
@common_options
def command(*, json: bool) -> int:
    """Print the node's public signing key.

    Generates a key pair if none exists. Send the public key to auditors over a trusted channel, so
    that they can run `maxwell audit DIR --key KEY`.
    """
    from maxwell.market.receipts.key import format_public_key, key_path, node_signer
    from maxwell.records.api.state_dir import NODE_VARIABLE

    if os.environ.get(NODE_VARIABLE, "").startswith("https://"):
        print_warning(
            f"this is this machine's key, not that of the node in {NODE_VARIABLE}; "
            "run `maxwell key` on that node, for example with `maxwell submit`"
        )
    path = key_path()
    public_key = format_public_key(node_signer(path).public_key)
    if json:
        fields = {"schema": "maxwell.key/1", "public_key": public_key, "path": str(path)}
        print_json(fields)
    else:
        click.echo(public_key)
    return 0
