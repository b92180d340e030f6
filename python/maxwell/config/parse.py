"""Parses, validates and expands a fleet file into a `FleetConfig`.

These defaults depend on other keys:

- Process `account`: an implicit account named after the process, holding its funds.
- Account `funds`: the sum of its processes' funds.
- Process `funds`: 20 J. If its account sets `funds`, an equal share of the unclaimed amount,
  rounded down. If the budget is too small, an equal share of the remaining budget.
- A command without `funds`, or such a module with `energy_max`: its account also holds a default
  budget (`energy_max`, otherwise 10 kJ), from which it refills the balance.
- `budget` without `power`: the sum of all initial funds and escrows.
- Sponsor `escrow`: the sum over its rewards of price times expected `results`.
- `cells`: one per available CPU, or 1 in deterministic mode, whose results must not depend on the
  machine.
"""

from __future__ import annotations

import os
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.daemon_config_validation import check_node_file
from maxwell.config.default_funds import (
    fit_budget,
    fund_default_budgets,
    read_account,
    resolve_funds,
)
from maxwell.config.error_collector import ErrorCollector
from maxwell.config.heat import HEAT_KEYS, read_heat
from maxwell.config.job_options import PROCESS_KEYS
from maxwell.config.node import NODE_KEYS, read_node
from maxwell.config.onnx_models import read_model
from maxwell.config.outbound_rules import read_request
from maxwell.config.prediction_reward_options import is_question, parse_question
from maxwell.config.processes import read_process
from maxwell.config.proof_reward_options import is_proof, parse_proof
from maxwell.config.reply_reward_options import parse_replies, pays_for_replies
from maxwell.config.result_verifier_options import check_resolver
from maxwell.config.reward_prices import REWARD_KEYS, read_pricing, resolve_prices
from maxwell.config.schema import (
    FUNDS_UJ_DEFAULT,
    FleetConfig,
    RewardConfig,
    SponsorConfig,
)
from maxwell.config.table_reader import Source, Table
from maxwell.config.toml_file import read_toml
from maxwell.config.top_level_tables import Tables
from maxwell.config.validation import FleetValidator

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.config.validation import FleetUse

DIGITS_MAX: Final = 64
"""Digit limit for converting a reward option to an integer count or bound."""

_TOP_LEVEL_KEYS = ("node", "heat", "account", "sponsor", "reward", "request", "model", "process")
_ACCOUNT_KEYS = ("name", "funds", "income_share", "spend_max")
_SPONSOR_KEYS = ("name", "escrow")
_REWARD_TABLE_KEYS = ("sponsor", "name", "resolver", *REWARD_KEYS)
_REQUEST_KEYS = (
    "name",
    "url",
    "methods",
    "price",
    "price_per_kib",
    "timeout",
    "request_max",
    "answer_max",
    "local",
    "secret_headers",
)
_MODEL_KEYS = ("name", "onnx", "source", "digest", "calibration", "batch_max", "hiding", "security")


def load_fleet(
    path: Path | str,
    *,
    node_overrides: Mapping[str, object] | None = None,
    use: FleetUse = "run",
) -> FleetConfig:
    """Loads and validates a fleet file, expanding `count` into separate processes.

    Args:
        path: a TOML file of at most 4 MiB.
        node_overrides: values that override `[node]` keys, such as `{"power": "12 W"}`. Overriding
            `power` drops the file's `budget`, and vice versa.
        use: whether the fleet is a run, a daemon's configuration or a submission.

    Raises:
        ConfigError: MX1001 to MX1015, with the file, line if known, table, key and a hint.
    """
    file = Path(path)
    data, text = read_fleet(file)
    return parse_fleet(
        data,
        file.resolve().parent,
        source=Source(str(file), text),
        node_overrides=node_overrides,
        use=use,
    )


def read_fleet(file: Path) -> tuple[dict[str, object], str]:
    """Returns the tables of a fleet file, unchecked, and its text.

    Raises:
        ConfigError: MX1002 when it cannot be read or is not TOML.
    """
    return read_toml(
        file,
        what="fleet file",
        such_as="fleet.toml",
        too_long="use count to define many identical processes",
        form='write tables as [[process]] and keys as name = "text"; see `maxwell docs fleet-file`',
    )


def parse_fleet(
    data: Mapping[str, object],
    base_dir: Path,
    *,
    source: Source | None = None,
    node_overrides: Mapping[str, object] | None = None,
    cpus: int | None = None,
    funds_uj_max: int | None = None,
    use: FleetUse = "run",
) -> FleetConfig:
    """Validates and expands a fleet given as plain data.

    Args:
        data: the tables of a fleet file; see docs/reference/fleet-file.md.
        source: origin shown in error messages; defaults to `fleet`.
        node_overrides: see `load_fleet`.
        cpus: number of CPUs available to workers; defaults to this process's CPU affinity.
        funds_uj_max: initial funds of a process that does not set `funds`. None means 20 J, or an
            equal share of its account's explicit funds.
        use: see `load_fleet`.

    Raises:
        ConfigError: MX1001 to MX1015.
    """
    origin = source or Source("fleet")
    errors = ErrorCollector(origin.name)
    top = Table(data, source=origin, path="", known=_TOP_LEVEL_KEYS, errors=errors)
    tables = Tables(top, origin, errors)
    cpu_count = len(os.sched_getaffinity(0)) if cpus is None else cpus
    node = read_node(tables.one("node", NODE_KEYS, node_overrides), cpu_count)
    rewards = tables.read("reward", _REWARD_TABLE_KEYS, _read_reward, open_keys=True)
    sponsor_rewards: dict[str, list[RewardConfig]] = {}
    for reward in rewards:
        sponsor_rewards.setdefault(reward.sponsor, []).append(reward)
    heat = None
    if top.has("heat"):
        with errors.collecting():
            heat = read_heat(tables.one("heat", HEAT_KEYS), base_dir)
    copies = tables.read(
        "process",
        PROCESS_KEYS,
        lambda table: read_process(
            table,
            base_dir,
            funds_uj_default=funds_uj_max or FUNDS_UJ_DEFAULT,
            keep_template=use == "submission",
        ),
    )
    if use == "node":
        check_node_file(top, tables, rewards)
    elif _lacks_processes(top):
        top.report_error(
            None,
            "no processes defined",
            code="MX1003",
            hint='add a [[process]] table with a name and a module = "x.wasm"; pass a node '
            "configuration to `maxwell up`",
        )
    drafts = [draft for drafts in copies for draft in drafts]
    accounts = tables.read("account", _ACCOUNT_KEYS, read_account)
    funded = resolve_funds(accounts, drafts, share_uj_max=funds_uj_max)
    sponsors = tables.read(
        "sponsor", _SPONSOR_KEYS, lambda table: _read_sponsor(table, sponsor_rewards)
    )
    fleet = FleetConfig(
        node=node,
        accounts=funded.accounts,
        sponsors=tuple(sponsors),
        rewards=tuple(rewards),
        requests=tuple(tables.read("request", _REQUEST_KEYS, read_request)),
        models=tuple(tables.read("model", _MODEL_KEYS, read_model)),
        heat=heat,
        processes=funded.processes,
        base_dir=base_dir,
    )
    if use == "run":
        fleet = fund_default_budgets(fleet, {a.name for a in accounts if a.funds_uj is not None})
    fleet = fit_budget(resolve_prices(fleet, {}), funded.by_default)
    if use == "node":
        # Drop the derived budget: a daemon without a budget mints credits over time.
        fleet = msgspec.structs.replace(fleet, node=node)
    validator = FleetValidator(
        fleet, errors, where=origin.name, tables=tables.by_name, unread=tables.unread, use=use
    )
    validator.check_references()
    # After a parse error, totals would be computed from placeholder values.
    errors.raise_if_any()
    validator.check_limits(cpu_count)
    return fleet


def _lacks_processes(top: Table) -> bool:
    """A misspelt `[[process]]` does not count, because it has been reported as an unknown key."""
    return top.raw("process") in ([], ()) if top.has("process") else not top.misspelt("process")


def _read_sponsor(table: Table, rewards: Mapping[str, Sequence[RewardConfig]]) -> SponsorConfig:
    name = table.name()
    sponsor_rewards = rewards.get(name)
    if (
        not table.has("escrow")
        and sponsor_rewards
        and all(reward.results for reward in sponsor_rewards)
    ):
        return SponsorConfig(name=name, escrow_uj=0, covers_results=True)
    table.required("escrow", example='"30 J", or set `results` on each reward of this sponsor')
    return SponsorConfig(name=name, escrow_uj=table.energy_uj("escrow", default=None) or 0)


def _read_reward(table: Table) -> RewardConfig:
    name = table.name()
    table.required("resolver", example='"prime"')
    pay = read_pricing(table)
    sponsor = table.name("sponsor")
    resolver = table.text("resolver", default="")
    options = {key: _int_if_integral(value) for key, value in table.rest().items()}
    with table.collecting_at("resolver"):
        if is_question(resolver):
            parse_question(resolver, options, what="resolver")
        elif is_proof(resolver) and pays_for_replies(options):
            parse_replies(options, pays_credits=pay["pays_credits"], what="resolver")
        elif is_proof(resolver):
            parse_proof(options, what="resolver")
        elif table.has("resolver"):
            check_resolver(resolver, options, what="resolver")
    return RewardConfig(sponsor=sponsor, name=name, resolver=resolver, options=options, **pay)


def _int_if_integral(value: object) -> object:
    """Converts an integral decimal such as 1e6 to `int`; leaves other values unchanged."""
    if not isinstance(value, Decimal) or not value.is_finite() or value.adjusted() > DIGITS_MAX:
        return value
    return int(value) if value == value.to_integral_value() else value
