"""`maxwell grant`: manages tokens that delegate a budget."""

from __future__ import annotations

import os
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from maxwell.cli.cluster_status import printing_unreached, warn_if_incomplete, warn_of_unreached
from maxwell.cli.daemon_connection import connect, json_option, node_option
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import print_json, print_lines, print_warning, terminal_width
from maxwell.errors import ConfigError, MaxwellError
from maxwell.records.limit_pairs import UNLIMITED_UJ, mismatch_warnings

if TYPE_CHECKING:
    from maxwell.market.grants.token import Grant
    from maxwell.records.api.models import Grant as GrantStatus

_spend_option = click.option(
    "--spend-max", metavar="COST", help="Limit on the total cost of model calls, such as 1USD."
)
_module_option = click.option(
    "--module",
    "modules",
    multiple=True,
    metavar="sha256:…",
    help="Allow only the module with this digest. Can be repeated.",
)


@click.group(subcommand_metavar="new|limit|narrow|env|e2b|show|ls|revoke ...")
@common_options
def command() -> None:
    """Manage tokens that delegate a budget of dollars or joules.

    A grant is a bearer token. A client that sets MAXWELL_GRANT to the token can submit jobs without
    other credentials, and the grant pays for them. The holder can derive a more restricted token
    offline and pass it on.

    \b
    Examples:
      maxwell grant new --spend-max 5USD --for alice --expires 7d
      MAXWELL_GRANT=$TOKEN maxwell submit --wait agent.wasm
      maxwell grant narrow $TOKEN --spend-max 1USD --expires 1h
      export $(maxwell grant env $TOKEN)
      maxwell grant revoke $TOKEN
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string


@command.command()
@click.argument("energy", required=False)
@click.option(
    "--for", "holder", default="anybody", metavar="NAME", help="Name of the grant's holder."
)
@click.option(
    "--expires",
    default="7d",
    metavar="TIME",
    help="Time until the grant expires and its unspent energy is refunded.",
)
@click.option(
    "--account",
    default="default",
    metavar="NAME",
    help="Account that funds the grant.",
)
@_spend_option
@_module_option
@json_option
@node_option
@common_options
def new(
    *,
    energy: str | None,
    holder: str,
    expires: str,
    account: str,
    spend_max: str | None,
    modules: tuple[str, ...],
    json: bool,
    node: str | None,
) -> int:
    """Create a grant and print its token.

    With only --spend-max, the account pays for a fair share of CPU time and memory. ENERGY instead
    reserves a fixed amount, which must also cover the energy of model calls.
    """
    from maxwell.records.api.models import NewGrant

    terms = NewGrant(
        energy=energy,
        holder=holder,
        expires=expires,
        account=account,
        spend_max=spend_max,
        modules=list(modules),
    )
    with connect(node) as client:
        created = client.make_grant(terms)
    for warning in created.warnings:
        print_warning(warning)
    if json:
        print_json(created)
    else:
        sys.stdout.write(f"{created.token}\n")
    return 0


@command.command()
@click.argument("grant", metavar="ID|TOKEN")
@_spend_option
@click.option("--energy", metavar="ENERGY", help="Limit on the total energy, such as 5MJ.")
@json_option
@node_option
@common_options
def limit(
    *, grant: str, spend_max: str | None, energy: str | None, json: bool, node: str | None
) -> int:
    """Raise a grant's limits to new totals. Its tokens stay valid."""
    from maxwell.views.grant_list_format import grant_lines

    with connect(node) as client:
        raised = client.limit_grant(grant, spend_max=spend_max, energy=energy)
    for warning in mismatch_warnings("the energy limit", raised.energy_uj, raised.cost_microusd):
        print_warning(warning)
    if json:
        print_json(raised)
    else:
        print_lines(grant_lines([raised], terminal_width(sys.stdout)))
    return 0


@command.command()
@click.argument("token", required=False)
@click.option("--energy", metavar="ENERGY", help="Energy limit of the new token, such as 5J.")
@click.option("--expires", metavar="TIME", help="Time until the new token expires, such as 1h.")
@_spend_option
@_module_option
@common_options
def narrow(
    *,
    token: str | None,
    energy: str | None,
    expires: str | None,
    spend_max: str | None,
    modules: tuple[str, ...],
) -> int:
    """Derive a more restricted token, without contacting the node.

    TOKEN defaults to MAXWELL_GRANT. Spending with the new token also counts against TOKEN, so all
    derived tokens together cannot exceed its limits.
    """
    from maxwell.market.grants.token import Terms, read_grant, read_modules
    from maxwell.market.grants.token import narrow as narrowed
    from maxwell.units import parse_cost_microusd, parse_duration_ns, parse_energy_uj

    ttl_ns = None if expires is None else parse_duration_ns(expires, what="--expires")
    terms = Terms(
        energy_uj=None if energy is None else parse_energy_uj(energy, what="--energy"),
        cost_microusd=(
            None if spend_max is None else parse_cost_microusd(spend_max, what="--spend-max")
        ),
        expires_s=None if ttl_ns is None else int(time.time() + ttl_ns / 1e9),
        modules=read_modules(modules),
    )
    text = narrowed(_resolve_token(token), terms)
    if not read_grant(text).is_dollar_only:
        for warning in mismatch_warnings("--energy", terms.energy_uj, terms.cost_microusd):
            print_warning(warning)
    elif energy is not None:
        print_warning("on a dollar-only grant, --energy limits only CPU time and memory")
    sys.stdout.write(f"{text}\n")
    return 0


@command.command()
@click.argument("token", required=False)
@click.option(
    "--conversation-spend-max", metavar="COST", help="Limit on the cost of each conversation."
)
@click.option(
    "--on-loop",
    type=click.Choice(("warn", "refuse", "ignore")),
    help="What to do with the calls of a looping conversation.  [default: warn]",
)
@click.option(
    "--discount",
    "discounts",
    metavar="cache|flex",
    multiple=True,
    help="Add prompt cache markers, or use the provider's cheaper and slower tier.",
)
@click.option(
    "--ca-bundle",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Where to write the CA bundle of a self-signed node.  [default: in the cache]",
)
@json_option
@node_option
@common_options
def env(
    *,
    token: str | None,
    discounts: tuple[str, ...],
    ca_bundle: Path | None,
    json: bool,
    node: str | None,
    **options: str | None,
) -> int:
    """Print the variables that bill a program's model calls to a grant.

    The grant needs a dollar limit, and the node a provider's key. For use on another machine, pass
    the node's HTTPS URL as --node. TOKEN defaults to MAXWELL_GRANT.
    """
    import shlex

    from maxwell.client.grant_env import PLAIN_VALUE, fetch_env, missing_providers
    from maxwell.client.sync import connect_sync

    options["discount"] = ",".join(discounts) if discounts else None
    with connect_sync(node, grant=_resolve_token(token)) as holder:
        if ca_bundle and not (holder.address.is_remote and holder.address.fingerprint):
            raise click.UsageError("--ca-bundle requires a --node URL that ends with #sha256=…")
        found = fetch_env(holder, options, print_warning, ca_bundle)
    if missing := missing_providers(found.variables):
        print_warning(f"the node has no key for {missing}; calls with your own are not counted")
    if json:
        print_json(found)
        return 0
    for name, value in found.variables.items():
        # Only local settings can need quotes, which `export $(…)` would not remove.
        is_plain = PLAIN_VALUE.fullmatch(value)
        sys.stdout.write(f"{name}={value if is_plain else shlex.quote(value)}\n")
    return 0


@command.command()
@click.argument("token", required=False)
@click.option(
    "--node",
    type=click.Path(path_type=Path),
    envvar="MAXWELL_NODE",
    metavar="DIR",
    help="State directory of the node.  [default: MAXWELL_NODE, else the local node's]",
)
@common_options
def e2b(*, token: str | None, node: Path | None) -> int:
    """Print the variables with which an E2B SDK spends a grant.

    Run this as the operator, on the machine of a node that was started with --e2b. The key works
    only on that endpoint, and ends with the grant. TOKEN defaults to MAXWELL_GRANT.
    """
    from maxwell.market.grants.token import read_grant
    from maxwell.node.e2b.keys import client_variables, issue_key
    from maxwell.records.api.auth_token import TOKEN_FILE, load_or_create_token
    from maxwell.records.api.state_dir import E2B_ENV_FILE, default_state_dir

    read_grant(text := _resolve_token(token))
    state = node or default_state_dir()
    try:
        url = (state / E2B_ENV_FILE).read_text().rpartition("=")[2].strip()
    except OSError as error:
        raise ConfigError(
            f"failed to read {E2B_ENV_FILE} in the node's state directory: {error.strerror}",
            hint="run this on the node's machine, after `maxwell up --e2b PORT`",
        ) from error
    sys.stdout.write(
        client_variables(url, issue_key(load_or_create_token(state / TOKEN_FILE), text))
    )
    return 0


@command.command()
@click.argument("token", required=False)
@json_option
@node_option
@common_options
def show(*, token: str | None, json: bool, node: str | None) -> int:
    """Show a grant's limits and remaining balance.

    TOKEN defaults to MAXWELL_GRANT. The balance is shown only if the node is reachable.
    """
    from maxwell.client.sync import SyncNode
    from maxwell.market.grants.token import read_grant
    from maxwell.records.api.node_address import find_node

    text = _resolve_token(token)
    grant = read_grant(text)
    status, refusal = None, ""
    try:
        with SyncNode(find_node(node)._replace(grant=text)) as client:
            (status,) = client.grants()
    except MaxwellError as error:
        refusal = error.message
    if json:
        print_json({"token": grant, "node": status, "refusal": refusal or None})
    else:
        print_lines(_lines(grant, status, refusal))
    return 0


@command.command()
@json_option
@node_option
@common_options
def ls(*, json: bool, node: str | None) -> int:
    """List a node's grants.

    The amount spent includes the reservations of calls in flight. If MAXWELL_GRANT is set, lists
    only that grant.
    """
    with connect(node) as client:
        grants = client.grants()
        warn_if_incomplete(client)
    if json:
        print_json(grants)
        return 0
    from maxwell.views.grant_list_format import grant_lines

    print_lines(grant_lines(grants, terminal_width(sys.stdout)))
    return 0


@command.command()
@click.argument("grant", metavar="ID|TOKEN")
@json_option
@node_option
@common_options
def revoke(*, grant: str, json: bool, node: str | None) -> int:
    """Revoke a grant and stop its processes.

    Unspent energy returns to the account that funded the grant. Revoking a narrowed token does not
    revoke its parent.
    """
    with connect(node) as client, printing_unreached(json=json):
        revoked = client.revoke_grant(grant)
    warn_of_unreached(revoked)
    if json:
        print_json(revoked)
    else:
        sys.stdout.write(f"{revoked.id}\n")
    return 0


def _resolve_token(token: str | None) -> str:
    from maxwell.records.api.state_dir import GRANT_VARIABLE

    text = token or os.environ.get(GRANT_VARIABLE, "")
    if not text.strip():
        raise ConfigError(
            "missing grant token", code="MX1003", hint=f"pass a TOKEN, or set {GRANT_VARIABLE}"
        )
    return text.strip()


def _lines(grant: Grant, status: GrantStatus | None, refusal: str) -> list[str]:
    from maxwell.market.grants.token import common_modules
    from maxwell.units import format_cost, format_energy
    from maxwell.views.unconfirmed_format import unconfirmed_suffix

    modules = common_modules(grant.blocks)
    limits = status or grant  # The operator may have raised those of the token.
    cost, has_energy = limits.cost_microusd, limits.energy_uj < UNLIMITED_UJ
    expiry = datetime.fromtimestamp(grant.expires_s, UTC).isoformat(sep=" ", timespec="minutes")
    parts = len(grant.blocks) - 1
    lines = [
        f"grant    {grant.id}, for {grant.holder}"
        + (f", narrowed {parts} time{'s' * (parts > 1)}" if parts else ""),
        f"models   {'no cost limit' if cost is None else f'at most {format_cost(cost)}'}",
        f"energy   {f'at most {format_energy(limits.energy_uj)}' if has_energy else 'no limit'}",
        f"expires  {expiry}",
        f"runs     {'any module' if modules is None else ', '.join(modules) or 'nothing'}",
    ]
    if status is None:
        return [*lines, f"balance  unknown: {refusal}"]
    if cost is not None:
        unconfirmed = unconfirmed_suffix(status.unconfirmed_microusd)
        lines.append(f"spent    {format_cost(status.spent_microusd)}{unconfirmed}")
    if has_energy:
        lines.append(f"balance  {format_energy(status.left_uj)}")
        if status.unconfirmed_uj:
            lines[-1] += f", after {format_energy(status.unconfirmed_uj)} unconfirmed"
    return lines
