"""Renders the `maxwell why` explanation for the terminal."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.views.column_fitting import Column, build_table
from maxwell.views.dollar_breakdown import breakdown_sections
from maxwell.views.number_format import curve, format_elapsed, joules, price, share
from maxwell.views.process_tables import outcome_style
from maxwell.views.status_text import outcome_label, shown_reason, state_label

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from rich.console import RenderableType
    from rich.text import Text

    from maxwell.views.dollar_breakdown import DollarBreakdown
    from maxwell.views.event_log_replay import Sample
    from maxwell.views.exit_explanation import Cost, Explanation

CURVE_HEIGHT: Final = 6
CURVE_WIDTH_MAX: Final = 72
AXIS_WIDTH: Final = 9
"""Width of the chart's y-axis labels, in characters."""

COST_LABELS: Final = {
    "joules burned": "energy",
    "premium of the auction": "auction premium",
    "rent": "memory rent",
    "admission": "admission fee",
}
"""Display labels for the cost categories whose JSON names are unclear."""


def explanation_view(
    explanation: Explanation,
    *,
    width: int,
    dollars: DollarBreakdown | None = None,
    is_on_node: bool = False,
) -> RenderableType:
    """Renders an explanation for a terminal of `width` columns.

    A node's clock started long before the job, so there the title gives the job's age.
    """
    from rich.console import Group
    from rich.padding import Padding
    from rich.text import Text

    style = outcome_style(explanation)
    parts: list[RenderableType] = [
        Text.assemble(
            (explanation.process, "bold"),
            ": ",
            (outcome_label(explanation), f"bold {style}"),
            f" after {format_elapsed(explanation.lived_ns)}"
            if is_on_node
            else f" at {format_elapsed(explanation.died_ns)}",
        )
    ]
    if reason := shown_reason(explanation):
        parts.append(Padding(Text(reason), (0, 0, 0, 2)))

    def section(title: str, body: Iterable[RenderableType]) -> None:
        lines = list(body)
        if lines:
            parts.extend(
                ["", Text(title, "bold"), *(Padding(line, (0, 0, 0, 2)) for line in lines)]
            )

    section("rule", [Text(explanation.rule)])
    section("what happened", [Text(text) for text in explanation.what_happened])
    if dollars is not None:
        for title, lines in breakdown_sections(dollars, width - 2).items():
            section(title, map(Text, lines))
    section(f"balance over {_span(explanation)}", _curve(explanation, width))
    section("cost breakdown", [_costs(explanation.costs, width)] if explanation.costs else [])
    section(
        "recent bids and prices", [_samples(explanation.last, width)] if explanation.last else []
    )
    section("suggestions", [_item(text) for text in explanation.counterfactuals])
    return Group(*parts)


def _item(text: str) -> Text:
    """Renders one suggestion with its label in bold."""
    from rich.text import Text

    subject, colon, rest = text.partition(": ")
    if not colon or " " in subject:
        return Text(text)
    return Text.assemble((subject, "bold"), colon, rest)


def _span(explanation: Explanation) -> str:
    """Returns the label for the period that the balance chart covers.

    The label is normally `time`. It is `the last DURATION` if the samples cover less than half of
    the process's lifetime, which can happen because a daemon keeps only recent samples.
    """
    points = explanation.balances
    known_ns = explanation.died_ns - points[0][0] if points else 0
    return f"the last {format_elapsed(known_ns)}" if known_ns * 2 < explanation.lived_ns else "time"


def _curve(explanation: Explanation, width: int) -> list[Text]:
    """Plots a process's balance over time, with a scale."""
    from rich.text import Text

    points = explanation.balances
    if len(points) < 2 or not any(credits for _, credits in points):
        return []
    columns = max(min(width - AXIS_WIDTH - 4, CURVE_WIDTH_MAX), 10)
    # Stretch a short history to fill the available width.
    stretch = max(columns // len(points), 1)
    balances = [float(credits) for _, credits in points for _ in range(stretch)]
    lines = curve(balances, width=columns, height=CURVE_HEIGHT)
    top = joules(max(credits for _, credits in points))
    drawn: list[Text] = []
    for row, line in enumerate(lines):
        label = top if row == 0 else "0 J" if row == CURVE_HEIGHT - 1 else ""
        drawn.append(Text.assemble(f"{label:>{AXIS_WIDTH - 1}} ", (line, "cyan")))
    start, end = format_elapsed(points[0][0]), format_elapsed(explanation.died_ns)
    drawn_width = max(len(lines[0]), len(start) + len(end) + 1)
    drawn.append(Text(" " * AXIS_WIDTH + start + end.rjust(drawn_width - len(start)), style="dim"))
    return drawn


def _costs(costs: Sequence[Cost], width: int) -> RenderableType:
    columns = [
        Column(
            title="",
            cells=[COST_LABELS.get(cost.name, cost.name) for cost in costs],
            rank=0,
            justify="left",
        ),
        Column(title="", cells=[joules(cost.credits) for cost in costs], rank=0),
        Column(title="", cells=[share(cost.ratio) for cost in costs], rank=0),
        Column(
            title="", cells=["█" * round(cost.ratio * 30) for cost in costs], rank=1, justify="left"
        ),
    ]
    table = build_table(columns, styles=[""] * len(costs), width=width)
    table.show_header = False
    return table


def _samples(samples: Sequence[Sample], width: int) -> RenderableType:
    columns = [
        Column(title="time", cells=[format_elapsed(sample.t_ns) for sample in samples], rank=0),
        Column(
            title="state",
            cells=[state_label(sample.state) for sample in samples],
            rank=1,
            justify="left",
        ),
        Column(title="bid", cells=[price(sample.bid_ppm) for sample in samples], rank=0),
        Column(title="price", cells=[price(sample.price_ppm) for sample in samples], rank=0),
        Column(title="energy", cells=[joules(sample.energy_uj) for sample in samples], rank=2),
        Column(
            title="balance", cells=[joules(sample.balance_credits) for sample in samples], rank=0
        ),
    ]
    return build_table(columns, styles=[""] * len(samples), width=width)
