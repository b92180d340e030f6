"""Breaks down what a job's model calls have cost: over time, by model, tool and label."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from itertools import accumulate
from textwrap import wrap
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.records.bill_groups import CONVERSATION, BilledCalls, BillSplit, distinguished
from maxwell.records.model_bill import OTHERS, UNCOUNTED
from maxwell.units import format_cost
from maxwell.util.printable_text import escaped
from maxwell.views.call_table import clock_text
from maxwell.views.column_fitting import Column, plain_lines, short_name
from maxwell.views.number_format import curve, format_elapsed, share

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.records.bill_groups import BillGroup
    from maxwell.records.call_list import ModelCall
    from maxwell.records.model_bill import ModelBill

NO_TOOL: Final = "(no tool)"
PARTS_MAX: Final = 10
"""Number of models or tools to name. The rest are grouped under `OTHERS`."""
LABELS_MAX: Final = 32
"""Number of labels to split by. `maxwell calls --by` takes any."""
NAME_WIDTH_MAX: Final = 44
POINTS: Final = 60
CURVE_HEIGHT: Final = 6
BAR_WIDTH: Final = 30


class Part(msgspec.Struct, frozen=True, omit_defaults=True):
    """The cost of one model, tool, conversation or label value."""

    name: str
    calls: int
    cost_microusd: int
    refusal: str = ""


class Point(msgspec.Struct, frozen=True):
    """The total cost up to a time."""

    t_ns: int
    cost_microusd: int


class DollarBreakdown(msgspec.Struct, frozen=True, kw_only=True):
    """Where a job's dollars went."""

    cost_microusd: int
    is_unix_time: bool
    """Whether the times are Unix times; otherwise they count from the start of the run."""
    over_time: tuple[Point, ...]
    by_model: tuple[Part, ...]
    by_tool: tuple[Part, ...]
    by_conversation: tuple[Part, ...] = ()
    """Empty unless a job has several."""
    by_label: dict[str, tuple[Part, ...]] = {}


def break_down(calls: Iterable[ModelCall], bill: ModelBill | None = None) -> DollarBreakdown | None:
    """Sums the calls, or returns None if they cost nothing.

    A call's cost is split evenly among the tools that its response called. Whatever `bill` has
    beyond the calls is a part of its own.
    """
    models, tools = _Tally(), _Tally()
    timed: list[tuple[int, int]] = []  # The time at which each call ended, and its cost.
    is_unix_time = True
    billed, splits = BilledCalls(bill), {CONVERSATION: BillSplit(CONVERSATION)}
    jobs: set[object] = set()
    is_notable = False  # Whether a split by conversation is worth showing.
    for call in billed.select(calls):
        jobs.add(call.job)
        # Bare numbers add little to the bills of a batch's tasks.
        is_notable |= bool(not call.job or call.conversation_name or call.labels or call.reason)
        for key in (CONVERSATION, *call.labels):
            if key not in splits and len(splits) <= LABELS_MAX:
                splits[key] = BillSplit(key)
            if key in splits:
                splits[key].add(call)
        if call.refused or call.operation == UNCOUNTED:
            continue
        is_unix_time &= not call.elapsed_ns
        timed.append(
            (call.elapsed_ns or call.started_unix_ns + call.duration_ns, call.cost_microusd)
        )
        models.add([call.model], call.cost_microusd)
        tools.add(call.tools or [NO_TOOL], call.cost_microusd)
    timed.sort()
    unlisted = _group_parts(billed.unlisted())
    before_microusd = sum(part.cost_microusd for part in unlisted)  # A node drops the oldest calls.
    totals = list(accumulate((cost for _, cost in timed), initial=before_microusd))[1:]
    if not totals or totals[-1] <= 0:
        return None
    times = [t_ns for t_ns, _ in timed]  # The curve samples `totals` at evenly spaced `ticks`.
    ticks = sorted({times[0] + (times[-1] - times[0]) * i // (POINTS - 1) for i in range(POINTS)})
    conversations = splits.pop(CONVERSATION).groups(billed)
    has_several = sum(group.kind == "group" for group in conversations) > len(jobs)
    refused = [group for group in conversations if group.refusal][:PARTS_MAX]
    return DollarBreakdown(
        cost_microusd=totals[-1],
        is_unix_time=is_unix_time,
        over_time=tuple(Point(t_ns, totals[bisect_right(times, t_ns) - 1]) for t_ns in ticks),
        by_model=models.parts() + unlisted,
        by_tool=tools.parts() + unlisted,
        by_conversation=_group_parts(conversations, refused) if has_several and is_notable else (),
        by_label={key: _group_parts(split.groups(billed)) for key, split in splits.items()},
    )


def _group_parts(groups: list[BillGroup], refused: Sequence[BillGroup] = ()) -> tuple[Part, ...]:
    """Names the costliest groups, the `refused` ones and the remainders."""
    shown, rest = groups[:PARTS_MAX], list["BillGroup"]()
    for group in groups[PARTS_MAX:]:
        (shown if group.kind != "group" or group in refused else rest).append(group)
    parts = [
        Part(group.title, group.calls, group.cost_microusd, group.refusal if refused else "")
        for group in distinguished(shown, groups)
    ]
    return (*parts, *_others(rest))


def _others(rest: Sequence[Part | BillGroup]) -> list[Part]:
    part = Part(OTHERS, sum(p.calls for p in rest), sum(p.cost_microusd for p in rest))
    return [part] if rest else []


class _Tally:
    def __init__(self) -> None:
        self._calls: Counter[str] = Counter()
        self._microusd: Counter[str] = Counter()

    def add(self, names: Sequence[str], microusd: int) -> None:
        each, remainder = divmod(microusd, len(names))
        for index, name in enumerate(names):
            self._calls[name] += 1
            self._microusd[name] += each + (index < remainder)

    def parts(self) -> tuple[Part, ...]:
        parts = [Part(name, self._calls[name], cost) for name, cost in self._microusd.most_common()]
        return (*parts[:PARTS_MAX], *_others(parts[PARTS_MAX:]))


def breakdown_sections(dollars: DollarBreakdown, width: int) -> dict[str, list[str]]:
    """Returns lines of at most `width` characters by section title, omitting empty sections."""
    has_tools = any(part.name not in {NO_TOOL, "(unlisted)"} for part in dollars.by_tool)
    models = dollars.by_model if len(dollars.by_model) > 1 else ()
    sections = {
        "dollars over time": _curve_lines(dollars, width),
        "dollars by model": _part_lines(models, dollars.cost_microusd, width),
        "dollars by tool": _part_lines(
            dollars.by_tool if has_tools else (), dollars.cost_microusd, width
        ),
    }
    return {title: lines for title, lines in sections.items() if lines} | _group_sections(
        dollars, width
    )


def _group_sections(dollars: DollarBreakdown, width: int) -> dict[str, list[str]]:
    return {
        f"dollars by {escaped(key)}": _part_lines(parts, dollars.cost_microusd, width)
        for key, parts in {CONVERSATION: dollars.by_conversation, **dollars.by_label}.items()
        if len(parts) > 1
    }


def batch_sections(dollars: DollarBreakdown, width: int) -> dict[str, list[str]]:
    """Like `breakdown_sections`, with only what the explanation of a batch lacks."""
    refused = [escaped(f"{p.name}: {p.refusal}") for p in dollars.by_conversation if p.refusal]
    lines = [
        line for text in refused for line in wrap(text, max(width, 10), subsequent_indent="  ")
    ]
    return _group_sections(dollars, width) | ({"refused conversations": lines} if lines else {})


def _curve_lines(dollars: DollarBreakdown, width: int) -> list[str]:
    points = dollars.over_time
    if len(points) < 2:
        return []
    top = format_cost(dollars.cost_microusd)
    columns = max(width - len(top) - 1, 10)
    rows = curve([point.cost_microusd for point in points], width=columns, height=CURVE_HEIGHT)
    labels = [top, *[""] * (CURVE_HEIGHT - 2), "0 USD"]
    lines = [f"{text:>{len(top)}} {row}" for text, row in zip(labels, rows, strict=True)]
    time_text = clock_text if dollars.is_unix_time else format_elapsed
    start, end = time_text(points[0].t_ns), time_text(points[-1].t_ns)
    return [*lines, f"{'':{len(top)}} {start} {end.rjust(len(rows[0]) - len(start) - 1)}"]


def _part_lines(parts: Sequence[Part], total_microusd: int, width: int) -> list[str]:
    if not parts:
        return []
    names = [short_name(escaped(part.name), NAME_WIDTH_MAX) for part in parts]
    ratios = [part.cost_microusd / total_microusd for part in parts]
    counts = [f"{part.calls:,} call{' ' if part.calls == 1 else 's'}" for part in parts]
    bars = [
        "refused" if part.refusal else "█" * round(ratio * BAR_WIDTH)
        for part, ratio in zip(parts, ratios, strict=True)
    ]
    columns = [
        Column(title="", cells=names, rank=0, justify="left"),
        Column(title="", cells=counts, rank=1),
        Column(title="", cells=[format_cost(part.cost_microusd) for part in parts], rank=0),
        Column(title="", cells=[share(ratio) for ratio in ratios], rank=0),
        Column(title="", cells=bars, rank=2, justify="left"),
    ]
    return plain_lines(columns, width)[1:]
