"""Formats model calls as the table of `maxwell calls`."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from maxwell.records.bill_groups import ConversationNames, labels_text
from maxwell.records.model_bill import UNCOUNTED
from maxwell.units import NS_PER_S, format_cost, format_count
from maxwell.util.printable_text import escaped
from maxwell.views.column_fitting import Column, plain_lines
from maxwell.views.discount_format import call_savings_text
from maxwell.views.number_format import format_elapsed, joules, price, seconds
from maxwell.views.rate_limit_format import delay_cause, lost_cache_text
from maxwell.views.request_change_format import change_text
from maxwell.views.unconfirmed_format import unconfirmed_amounts

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.records.bill_groups import BillGroup
    from maxwell.records.call_list import ModelCall

LABEL_WIDTH_MAX: Final = 40
TITLES: Final = (
    "time", "model", "tools", "in", "out", "cost", "delay", "duration", "novelty", "notes",
)  # fmt: skip
STREAM_WIDTHS: Final = (14, 17, 12, 7, 6, 11, 6, 8, 10, 0)
"""Initial column widths for calls that are printed as they arrive."""
_LEFT_JUSTIFIED: Final = frozenset({"job", "time", "model", "tools", "conversation", "notes"})


def label(text: str) -> str:
    r"""Escapes and shortens a name that a job or a model chose.

    >>> label("a\x1b[2J\n")
    'a\\x1b[2J\\n'
    """
    text = escaped(text)
    return text if len(text) <= LABEL_WIDTH_MAX else f"{text[: LABEL_WIDTH_MAX - 1]}…"


def clock_text(unix_ns: int) -> str:
    """Formats a time in the local time zone."""
    try:
        return time.strftime("%m-%d %H:%M:%S", time.localtime(unix_ns // NS_PER_S))
    except OverflowError, OSError, ValueError:
        return "–"


def call_cells(call: ModelCall) -> tuple[str, ...]:
    """Returns a cell for each of `TITLES`."""
    has_tokens = call.input_tokens or call.output_tokens
    is_unpriced = not (call.cost_source or call.cost_microusd or call.failed or call.unfinished)
    is_unpriced |= call.operation == UNCOUNTED
    return (
        clock_text(call.started_unix_ns)
        if call.started_unix_ns
        else f"+{format_elapsed(call.elapsed_ns)}",
        label(call.model) or "–",
        label(",".join(call.tools)) or "–",
        f"{call.input_tokens:,}" if has_tokens else "–",
        f"{call.output_tokens:,}" if has_tokens else "–",
        "–" if call.refused else "unknown" if is_unpriced else format_cost(call.cost_microusd),
        _span(call.delay_ns),
        _span(call.duration_ns),
        "–" if call.novelty_bits is None else f"{call.novelty_bits:,} bits",
        ", ".join(_notes(call)),
    )


def _span(ns: int) -> str:
    return seconds(ns / NS_PER_S) if ns else "–"


def _notes(call: ModelCall) -> list[str]:
    failure = f"HTTP {call.error or call.status}" if call.status >= 400 else call.error
    refusal = "told to retry (HTTP 429)" if call.is_deferred else "refused"
    is_abandoned = call.is_deferred and not (call.reason or call.error)
    savings = call_savings_text(call)
    notes = (
        (is_abandoned, "its client left while it waited"),
        (call.refused and not is_abandoned, f"{refusal}: {call.reason or 'out of funds'}"),
        (call.failed, f"failed ({failure})" if failure else "failed"),
        (call.delayed_by and not call.refused, f"waited for {delay_cause(call.delayed_by)}"),
        (call.retries, format_count(call.retries, "retry", "retries")),
        (
            call.premium_credits,
            f"premium {joules(call.premium_credits)} at price {price(call.price_ppm)}",
        ),
        (call.recomputed_tokens, lost_cache_text(call.recomputed_tokens, call.recomputed_microusd)),
        (call.unfinished, "unfinished: the cost is its reservation, and unconfirmed"),
        (call.operation == UNCOUNTED and not call.refused, "not counted"),
        (call.estimated, "estimated"),
        (
            not (call.counted or call.estimated or call.unfinished),
            "unconfirmed: no usage was reported",
        ),
        (call.changes, ", ".join(map(change_text, call.changes))),
        (savings, savings),
        (call.truncated, "shortened"),
        (call.reached_own_max, "cut at the agent's own maximum"),
        (call.is_discarded, "discarded: the reply needed more room"),
        (call.looping, "loop"),
        (call.sandbox, f"in sandbox {call.sandbox}"),
        (call.labels, labels_text(call.labels)),
    )
    return [escaped(text) for applies, text in notes if applies]


def group_lines(by: str, groups: Sequence[BillGroup]) -> list[str]:
    """Returns the table of `maxwell calls --by`."""
    columns = {
        "calls": [f"{group.calls:,}" for group in groups],
        "refused": [f"{group.refused:,}" for group in groups],
        "in": [f"{group.input_tokens:,}" for group in groups],
        "out": [f"{group.output_tokens:,}" for group in groups],
        "cost": [format_cost(group.cost_microusd) for group in groups],
        "energy": [joules(group.energy_uj) for group in groups],
    }
    notes = list(map(_group_notes, groups))
    table = [
        Column(title=label(by), cells=[escaped(g.name) for g in groups], rank=0, justify="left"),
        *(Column(title=title, cells=cells, rank=0) for title, cells in columns.items()),
        Column(title="notes", cells=notes, rank=0, justify="left"),
    ]
    return plain_lines(table, None)


def _group_notes(group: BillGroup) -> str:
    amounts = unconfirmed_amounts(group.unconfirmed_microusd, group.unconfirmed_uj)
    assumed = f"{amounts} unconfirmed" if amounts else ""
    return escaped(", ".join(filter(None, [assumed, group.refusal, labels_text(group.labels)])))


class CallTable:
    """Aligns rows. A column widens when a cell does not fit, so that rows can be streamed."""

    def __init__(
        self,
        widths: Sequence[int] = (0,) * len(TITLES),
        *,
        has_jobs: bool = False,
        has_conversations: bool = False,
    ) -> None:
        self._has_jobs = has_jobs
        self._names = ConversationNames() if has_conversations else None
        self.titles: Final = self._row("job", TITLES, "conversation")
        self._widths = list(self._row(0, widths, 0))

    def _row[Cell](self, job: Cell, cells: Sequence[Cell], conversation: Cell) -> tuple[Cell, ...]:
        return (
            *[job] * self._has_jobs,
            *cells[:-1],
            *[conversation] * bool(self._names),
            cells[-1],
        )

    def cells(self, call: ModelCall) -> tuple[str, ...]:
        """Returns a cell for each of `titles`."""
        name = self._names.of(call) if self._names else ""
        return self._row(escaped(call.job or "–"), call_cells(call), escaped(name or "–"))

    def fit(self, rows: Iterable[Sequence[str]]) -> None:
        """Widens the columns to hold `rows`."""
        for row in rows:
            self._widths = [max(w, len(cell)) for w, cell in zip(self._widths, row, strict=True)]

    def line(self, row: Sequence[str]) -> str:
        self.fit([row])
        return "  ".join(
            cell.ljust(width) if title in _LEFT_JUSTIFIED else cell.rjust(width)
            for title, cell, width in zip(self.titles, row, self._widths, strict=True)
        ).rstrip()
