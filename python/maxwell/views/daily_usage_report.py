"""Formats daily usage per account as a text table or CSV."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.records.api.daily_usage import AccountDay
from maxwell.views.column_fitting import Column, plain_lines, short_name
from maxwell.views.number_format import joules, seconds
from maxwell.views.process_csv import csv_lines
from maxwell.views.unconfirmed_format import unconfirmed_suffix

if TYPE_CHECKING:
    from collections.abc import Sequence

CSV_HEADER: Final = (
    "day",
    "account",
    "energy_joules",
    "paid_credits",
    "earned_credits",
    "results",
    "ended_processes",
    "cpu_seconds",
    "model_calls",
    "model_cost_microusd",
    "node",
    "holder",
    "payer",
    "reserved_credits",
    "basic_income_credits",
    "gpu_joules",
    "unconfirmed_microusd",
    "unconfirmed_credits",
)
_BYTE_ORDER_MARK: Final = "\ufeff"


def csv_text(days: Sequence[AccountDay]) -> str:
    """Returns CSV with a header and one row of exact values per day and account.

    Names that look like formulas are prefixed with an apostrophe. A byte order mark is added when
    needed, since some spreadsheets otherwise assume a legacy encoding.
    """
    rows = (
        (
            day.day,
            day.account,
            _decimal(day.energy_uj, 6),
            day.paid_credits,
            day.earned_credits,
            day.results,
            day.ended,
            _decimal(day.cpu_ns, 9),
            day.model_calls,
            day.model_cost_microusd,
            day.node,
            day.holder,
            day.payer,
            day.reserved_credits,
            day.basic_income_credits,
            _decimal(day.gpu_uj, 6),
            day.unconfirmed_microusd,
            day.unconfirmed_credits,
        )
        for day in days
    )
    written = csv_lines([CSV_HEADER, *rows])
    return written if written.isascii() else _BYTE_ORDER_MARK + written


def _decimal(value: int, digits: int) -> str:
    """Formats `value / 10**digits` as an exact decimal.

    >>> _decimal(1_500_000, 6), _decimal(-1, 6)
    ('1.500000', '-0.000001')
    """
    whole, rest = divmod(abs(value), 10**digits)
    return f"{'-' if value < 0 else ''}{whole}.{rest:0{digits}}"


def usage_lines(days: Sequence[AccountDay], width: int | None) -> list[str]:
    """Returns a header, one line per day and account, and a total."""
    rows = list(days)
    if len(rows) > 1:
        total = AccountDay(day="all", account="")
        for day in days:
            total.add(day.counters)
            total.reserved_credits += day.reserved_credits
        rows.append(total)
    paid = [
        joules(row.paid_credits) + unconfirmed_suffix(energy_uj=row.unconfirmed_credits)
        for row in rows
    ]
    columns = [
        Column(title="day", cells=[row.day for row in rows], rank=0, justify="left"),
        Column(
            title="account", cells=[short_name(row.account) for row in rows], rank=0, justify="left"
        ),
        Column(title="energy", cells=[joules(row.energy_uj) for row in rows], rank=0),
        Column(title="paid", cells=paid, rank=1),
        Column(title="earned", cells=[joules(row.earned_credits) for row in rows], rank=3),
        Column(title="results", cells=[f"{row.results:,}" for row in rows], rank=5),
        Column(title="exited", cells=[f"{row.ended:,}" for row in rows], rank=4),
        Column(title="CPU time", cells=[seconds(row.cpu_ns / 1e9) for row in rows], rank=2),
    ]
    if any(row.reserved_credits for row in rows):
        cells = [joules(row.reserved_credits) for row in rows]
        columns.insert(4, Column(title="reserved", cells=cells, rank=1))
    if any(row.gpu_uj for row in rows):
        columns.insert(3, Column(title="of it GPU", cells=[joules(r.gpu_uj) for r in rows], rank=2))
    for title in ("node", "holder"):
        cells = [short_name(getattr(row, title)) for row in rows]
        if any(cells):
            columns.insert(2, Column(title=title, cells=cells, rank=0, justify="left"))
    if any(row.model_calls for row in rows):
        cells = [f"{row.model_cost_microusd / 1e6:,.4f} USD" for row in rows]
        columns += [
            Column(title="calls", cells=[f"{row.model_calls:,}" for row in rows], rank=6),
            Column(title="model cost", cells=cells, rank=1),
        ]
    if any(row.unconfirmed_microusd for row in rows):
        cells = [f"{row.unconfirmed_microusd / 1e6:,.4f} USD" for row in rows]
        columns.append(Column(title="of it unconfirmed", cells=cells, rank=1))
    return plain_lines(columns, width)
