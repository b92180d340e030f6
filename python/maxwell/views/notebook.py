"""Renders a report as HTML for Jupyter notebooks, with a process table and a plot."""

from __future__ import annotations

import base64
from html import escape
from typing import TYPE_CHECKING, Final

from maxwell.units import NS_PER_S
from maxwell.views.number_format import joules, seconds, uncertainty
from maxwell.views.process_tables import run_line
from maxwell.views.status_text import outcome_label

if TYPE_CHECKING:
    from maxwell.views.report import Report

ROWS_MAX: Final = 100

HEADER: Final = ("process", "outcome", "time", "energy", "paid", "earned", "refunded", "results")


def report_html(report: Report) -> str:
    """Returns an HTML fragment without scripts; names of processes are escaped."""
    record = report.record
    rows = "".join(
        _row(
            (
                process.name,
                outcome_label(process),
                seconds((process.died_ns - process.born_ns) / NS_PER_S),
                joules(process.energy_uj),
                joules(process.paid_credits),
                joules(process.earned_credits),
                joules(process.returned_credits),
                f"{process.results:,}",
            )
        )
        for process in record.processes[:ROWS_MAX]
    )
    head = "".join(f"<th>{title}</th>" for title in HEADER)
    interval = record.interval_uj / record.energy.metered if record.energy.metered else 0.0
    account = (
        f"conservation: {'ok' if record.conservation_ok else 'FAILED'}; "
        f"{joules(record.energy.metered)} {record.provenance}, {uncertainty(interval)}"
    )
    warnings = "".join(f"<li>{escape(text)}</li>" for text in report.warnings)
    return (
        f"<div><p>{escape(run_line(record))}<br>{escape(account)}</p>"
        f"<table><thead><tr>{head}</tr></thead><tbody>{rows}</tbody></table>"
        f"{f'<ul>{warnings}</ul>' if warnings else ''}{_plot(report)}</div>"
    )


def _row(cells: tuple[str, ...]) -> str:
    return "<tr>" + "".join(f"<td>{escape(cell)}</td>" for cell in cells) + "</tr>"


def _plot(report: Report) -> str:
    """Embeds the plot as an image, isolating its styles and IDs from the page."""
    from maxwell.views.price_plot import prices_svg

    if not report.history.node:
        return ""
    data = base64.b64encode(prices_svg(report.history, report.record)).decode()
    alt = "price, balances and power over time"
    return f'<img alt="{alt}" src="data:image/svg+xml;base64,{data}">'
