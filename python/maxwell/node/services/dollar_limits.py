"""Lists the dollar limits that a node enforces, with what is left of each, for `/metrics`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.config.job_names import unqualified_name
from maxwell.market.grants.token import PREFIX
from maxwell.records.api.metrics_snapshot import DollarLimit

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from maxwell.config import ProcessConfig
    from maxwell.market.ledger import Ledger
    from maxwell.node.storage.state import GrantRow


def dollar_limits(
    ledger: Ledger,
    *,
    accounts: Iterable[str],
    grants: Mapping[str, GrantRow],
    batches: Iterable[ProcessConfig],
) -> list[DollarLimit]:
    """Returns the limits of those that have one."""
    return [*_accounts(ledger, accounts), *_grants(ledger, grants), *_batches(ledger, batches)]


def _accounts(ledger: Ledger, names: Iterable[str]) -> Iterator[DollarLimit]:
    for name in names:
        if (limit := ledger.daily_limits.limit_microusd(name)) is not None:
            yield DollarLimit(
                kind="account",
                labels={"account": name},
                limit_microusd=limit,
                left_microusd=ledger.daily_limits.unspent_microusd(name),
            )


def _grants(ledger: Ledger, rows: Mapping[str, GrantRow]) -> Iterator[DollarLimit]:
    for name, row in rows.items():
        if (limit := ledger.grants[name].cost_microusd) is not None:
            labels = {"grant": name.removeprefix(PREFIX), "holder": row.holder}
            yield DollarLimit(
                kind="grant",
                labels=labels | {"account": row.payer},
                limit_microusd=limit,
                left_microusd=max(0, ledger.grants.remaining_microusd(name) or 0),
            )


def _batches(ledger: Ledger, configs: Iterable[ProcessConfig]) -> Iterator[DollarLimit]:
    totals = ledger.batch_totals
    for config in configs:
        if (limit := totals.limit_microusd(config.name)) is not None:
            withheld = totals.withheld_microusd.get(config.name, 0)
            yield DollarLimit(
                kind="batch",
                # Two grants may each have a batch with one name.
                labels={"batch": unqualified_name(config.name), "account": config.account},
                limit_microusd=limit,
                left_microusd=max(0, limit - totals.spent_microusd(config.name) - withheld),
            )
