"""Renders the live process table and the final report table for the terminal."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from maxwell.units import NS_PER_S, format_cost
from maxwell.views.column_fitting import Column, build_table, short_name
from maxwell.views.explain_linux_process import gpu_lines
from maxwell.views.model_call_format import fleet_bills
from maxwell.views.number_format import (
    bits,
    joules,
    price,
    seconds,
    share,
    significant,
    sparkline,
    uncertainty,
    watts,
)
from maxwell.views.process_list_format import cost_columns
from maxwell.views.status_text import outcome_label, state_label
from maxwell.views.unconfirmed_format import unconfirmed_columns

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from rich.console import RenderableType
    from rich.text import Text

    from maxwell.energy import EnergySplit
    from maxwell.records.heat_view import HeatView
    from maxwell.records.run_metrics import ProcessRecord, RunRecord
    from maxwell.records.status_snapshot import NodeView, ProcessView
    from maxwell.views.report import Report
    from maxwell.views.status_text import ExitInfo


OUTCOME_STYLES: Final = {
    "finished": "green",
    "bankrupt": "red",
    "trapped": "magenta",
    "out_of_memory": "magenta",
    "deadline": "yellow",
    "killed": "yellow",
    "lost": "bold red",
}
STATE_STYLES: Final = {"blocked": "dim", "pending": "dim", "broke": "red", "unknown": "red"}

SPARK_WIDTH: Final = 24
HEAT_WIDTH: Final = 6
"""Width of the temperature field, in characters."""

SPARK_TERMINAL_WIDTH_MIN: Final = 96
"""Minimum terminal width for showing the price sparkline."""

PADDED_WIDTH_MIN: Final = 72
"""Minimum terminal width for padding header fields to fixed positions."""

ENERGY_NAMES: Final = (
    ("processes", "idle", "system", "unattributed"),
    ("processes", "idle", "system", "other"),
    ("proc", "idle", "sys", "other"),
)
"""Alternative label sets for the energy breakdown, longest first."""

STATES_SHORT: Final = {"out of memory": "no memory"}
STATE_WIDTH_MIN: Final = 9
NAME_WIDTH_MIN: Final = 7
"""Width of the column title `process`."""

_EMPTY_CELLS: Final = frozenset({"–", "0", joules(0)})

REPORT_ROWS_MAX: Final = 60
"""Row limit of the final table. `report.json` lists every process."""


def outcome_style(process: ExitInfo) -> str:
    """Returns the Rich style for a process's outcome; empty if the process is still active."""
    if process.outcome == "finished" and process.exit_code:
        return "red"
    return OUTCOME_STYLES.get(process.outcome or "", "")


def live_table(
    view: NodeView, prices_ppm: Sequence[int], *, width: int, rows_max: int
) -> RenderableType:
    """Renders the live table of a running node.

    Args:
        view: The most recent node snapshot.
        prices_ppm: Recent prices, oldest first.
        width: Terminal width in characters.
        rows_max: Row limit. Processes with the highest power take priority.
    """
    from rich.console import Group

    shown, hidden = _select_rows(view.processes, rows_max)
    styles = [
        outcome_style(p) + " dim" if p.outcome else STATE_STYLES.get(p.state, "") for p in shown
    ]
    parts: list[RenderableType] = [
        _header(view, prices_ppm, width=width),
        "",
        build_table(live_columns(shown, view.processes), styles=styles, width=width),
    ]
    if hidden:
        states = (outcome_label(p) or state_label(p.state, paused=p.paused) for p in hidden)
        parts.append(_dim(f"… {len(hidden)} more: {_tally(states)}"))
    parts += ["", energy_line(view.energy, view.setup, view.setup_ns, width=width)]
    return Group(*parts)


def report_table(report: Report, *, width: int) -> RenderableType:
    """Renders the per-process costs and earnings of a finished run."""
    from rich.console import Group

    record = report.record
    shown = record.processes[:REPORT_ROWS_MAX]
    hidden = record.processes[REPORT_ROWS_MAX:]
    styles = [outcome_style(process) for process in shown]
    parts: list[RenderableType] = [build_table(_report_columns(shown), styles=styles, width=width)]
    if hidden:
        parts.append(_dim(f"… {len(hidden)} more: {_tally(map(outcome_label, hidden))}"))
    return Group(*parts)


def energy_text(
    energy: EnergySplit, setup: EnergySplit, setup_ns: int, *, width: int | None = None
) -> str:
    """Formats the node's energy breakdown, listing setup separately.

    Args:
        energy: total for the run, including `setup`.
        width: line width. If it is too narrow, labels are shortened and setup moves to a second
            line. None means unlimited.
    """
    run = (
        energy.processes - setup.processes,
        energy.idle - setup.idle,
        energy.system - setup.system,
        energy.unattributed - setup.unattributed,
    )
    assert sum(run) + setup.metered == energy.metered
    setup_text = f"set-up {joules(setup.metered)} ({seconds(setup_ns / NS_PER_S)} before the start)"
    text = ""
    for index, names in enumerate(ENERGY_NAMES):
        parts = [f"{name} {joules(uj)}" for name, uj in zip(names, run, strict=True)]
        if setup.metered and index == 0:
            parts.insert(3, setup_text)
        text = f"{joules(energy.metered)} = {' + '.join(parts)}"
        if width is None or len(text) <= width:
            return text if index == 0 or not setup.metered else f"{text}\n+ {setup_text}"
    return f"{text}\n+ {setup_text}" if setup.metered else text


def energy_line(energy: EnergySplit, setup: EnergySplit, setup_ns: int, *, width: int) -> Text:
    """Renders the labelled energy breakdown, on two lines if needed."""
    from rich.text import Text

    label = "energy "
    text = energy_text(energy, setup, setup_ns, width=width - len(label))
    text = text.replace("\n", f"\n{' ' * len(label)}")
    return Text.assemble((label, "bold"), text, no_wrap=True, overflow="ellipsis")


def summary(
    report: Report, *, power: str | None = None, rewards: str | None = None
) -> RenderableType:
    """Renders a run's totals: ledger check, energy, credits, price and measurement source.

    Metering overhead appears only in `report.json`, because a single run's sample is too noisy.
    `make bench` measures it.

    Args:
        power: Description of the credits minted under a power cap; None for a fixed budget.
        rewards: Description of any reward prices derived from measured costs.
    """
    from rich.table import Table
    from rich.text import Text

    record, credits = report.record, report.record.credits
    interval = record.interval_uj / record.energy.metered if record.energy.metered else 0.0
    grid = Table.grid(padding=(0, 1, 0, 0))
    grid.add_column(style="bold", no_wrap=True)
    grid.add_column(overflow="fold")
    grid.add_row(
        "conservation:",
        Text("ok", "green")
        if record.conservation_ok
        else Text("FAILED: the results of this run are unreliable", "bold red"),
    )
    grid.add_row("energy", energy_text(record.energy, record.setup, record.setup_ns))
    grid.add_row("", f"{record.provenance}, {uncertainty(interval)}: {record.model.source}")
    grid.add_row(
        "credits",
        f"minted {joules(credits.minted)} = held {joules(credits.held)}"
        f" + leased {joules(credits.leased)} + escrowed {joules(credits.escrowed)}"
        f" + burned {joules(credits.burned)} + commons {joules(credits.commons)}"
        f" + expired {joules(credits.expired)}",
    )
    for process in record.processes:
        for line in gpu_lines(process.gpu, process.energy_uj, process.name):
            grid.add_row("GPUs", Text(line))
    for bill in fleet_bills(record.processes):
        grid.add_row("models", Text(bill))
    if power is not None:
        grid.add_row("power", power)
    if rewards is not None:
        grid.add_row("rewards", rewards)
    grid.add_row(
        "price",
        f"mean {price(record.price_mean_ppm)} credits/µJ; auctions and settlement took "
        f"{share(record.market_overhead_ratio)} of worker CPU time",
    )
    return grid


def _header(view: NodeView, prices_ppm: Sequence[int], *, width: int) -> Text:
    """Renders the header: time, price with sparkline, power and process count."""
    limit = "" if view.duration_ns is None else f" of {seconds(view.duration_ns / NS_PER_S)}"
    active = sum(process.outcome is None for process in view.processes)
    parts = [
        ("time", f"{seconds(view.elapsed_ns / NS_PER_S):>6}{limit}"),
        *price_parts(view.price_ppm, prices_ppm, width=width),
        ("power", f"{watts(view.power_mw):<7}"),
        ("active", f"{active} of {len(view.processes)}"),
    ]
    if view.heat is not None:
        parts.insert(-1, ("heat", f"{heat_text(view.heat):<{HEAT_WIDTH}}"))
    return head_line(parts, width=width)


def price_parts(ppm: int, history_ppm: Sequence[int], *, width: int) -> list[tuple[str, str]]:
    """Returns the header's price field, with a sparkline if it fits."""
    parts = [("price", f"{price(ppm):<6}")]
    if width >= SPARK_TERMINAL_WIDTH_MIN:
        spark = sparkline(history_ppm, width=SPARK_WIDTH, floor=min(history_ppm, default=0))
        parts.append(("", f"{spark:<{SPARK_WIDTH}}"))
    return parts


def head_line(parts: Sequence[tuple[str, str]], *, width: int) -> Text:
    """Renders (label, value) pairs as one header line.

    If `width` allows, values keep their padding so that they do not shift between redraws.
    """
    from rich.text import Text

    text = Text(no_wrap=True, overflow="ellipsis")
    for index, (name, value) in enumerate(parts):
        shown = value if width >= PADDED_WIDTH_MIN else value.strip()
        text.append("  " if index else "")
        text.append(f"{name} " if name else "", "bold").append(shown, "" if name else "cyan")
    return text


def heat_text(heat: HeatView) -> str:
    """Formats a node's temperature, marking simulated values."""
    shown = "n/a" if heat.temperature_mc is None else f"{heat.temperature_mc / 1_000:.0f} °C"
    if heat.simulated:
        shown += " simulated"
    return f"{shown} (log only)" if heat.log_only else shown


def live_columns(
    shown: Sequence[ProcessView], all_processes: Sequence[ProcessView]
) -> list[Column]:
    """Builds the columns of the live table.

    Widths are fixed to keep the layout stable, except that the state column grows to fit `failed
    (exit N)`. The `joules` and `watts` formatters return at most 7 characters. So does the `price`
    formatter, for prices up to 9,999.9.
    """
    names = max((len(short_name(p.name)) for p in all_processes), default=0)
    states = max((len(_state(p)) for p in shown), default=0)
    costs = [format_cost(p.cost_microusd) if p.cost_microusd else "–" for p in shown]
    prices = [price(p.price_ppm) if p.price_ppm else "–" for p in shown]  # 0 before a paid slice.
    empty = [] if any(p.results for p in all_processes) else ["results", "results/J"]
    empty += [] if any(p.cost_microusd for p in all_processes) else ["cost"]
    columns = [
        Column(
            title="process",
            cells=[short_name(p.name) for p in shown],
            rank=0,
            justify="left",
            fixed=max(NAME_WIDTH_MIN, names),
        ),
        Column(
            title="state",
            cells=[_state(p) for p in shown],
            rank=0,
            justify="left",
            fixed=max(STATE_WIDTH_MIN, states),
        ),
        Column(
            title="bid", cells=[_unless_exited(p, price(p.bid_ppm)) for p in shown], rank=5, fixed=7
        ),
        Column(title="paid", cells=prices, rank=2, fixed=7),
        Column(title="cost", cells=costs, rank=0, fixed=12),
        *unconfirmed_columns((p.unconfirmed_microusd, 0) for p in shown),
        Column(title="energy", cells=[joules(p.energy_uj) for p in shown], rank=1, fixed=7),
        Column(
            title="power",
            cells=[_unless_exited(p, watts(p.power_mw)) for p in shown],
            rank=3,
            fixed=7,
        ),
        Column(title="results", cells=[f"{p.results:,}" for p in shown], rank=6, fixed=7),
        Column(
            title="results/J",
            cells=[_per_joule(p.results, p.total_energy_uj) for p in shown],
            rank=4,
            fixed=9,
        ),
        *_information_columns(shown),
        *_proof_columns(shown),
        Column(title="balance", cells=[joules(_balance(p)) for p in shown], rank=0, fixed=7),
        Column(title="empty in", cells=[_time_to_bankruptcy(p) for p in shown], rank=1, fixed=8),
    ]
    return [column for column in columns if column.title not in empty]


def _state(process: ProcessView) -> str:
    label = outcome_label(process) or state_label(process.state, paused=process.paused)
    return STATES_SHORT.get(label, label)


def _balance(process: ProcessView) -> int:
    """Returns a process's current balance, or its balance at exit."""
    if process.outcome is None:
        return process.balance_credits
    # A bankrupt process is refunded only its memory deposit.
    return 0 if process.outcome == "bankrupt" else process.returned_credits


def _report_columns(shown: Sequence[ProcessRecord]) -> list[Column]:
    """Builds the columns of the final report table, without those that are all empty."""
    columns = [
        Column(title="process", cells=[short_name(p.name) for p in shown], rank=0, justify="left"),
        Column(
            title="outcome",
            cells=[outcome_label(p) for p in shown],
            rank=0,
            justify="left",
        ),
        Column(
            title="time",
            cells=[seconds((p.died_ns - p.born_ns) / NS_PER_S) for p in shown],
            rank=4,
        ),
        *cost_columns(shown),
        Column(title="energy", cells=[joules(p.energy_uj) for p in shown], rank=0),
        Column(title="premium", cells=[joules(p.premium_credits) for p in shown], rank=6),
        Column(title="rent", cells=[joules(p.rent_credits) for p in shown], rank=5),
        Column(title="tax", cells=[joules(p.tax_credits) for p in shown], rank=7),
        Column(title="paid", cells=[joules(p.paid_credits) for p in shown], rank=1),
        Column(title="earned", cells=[joules(p.earned_credits) for p in shown], rank=1),
        Column(title="refunded", cells=[joules(p.returned_credits) for p in shown], rank=3),
        Column(title="results", cells=[f"{p.results:,}" for p in shown], rank=2),
        Column(
            title="results/J",
            cells=[_per_joule(p.results, p.total_energy_uj) for p in shown],
            rank=2,
        ),
        *_information_columns(shown),
        *_proof_columns(shown),
    ]
    return [one for one in columns if not (one.rank and _EMPTY_CELLS.issuperset(one.cells))]


def _information_columns(shown: Sequence[ProcessView] | Sequence[ProcessRecord]) -> list[Column]:
    """Builds the `bits` and `bits/J` columns if any process has a nonzero information score."""
    if not any(p.bits_q32 for p in shown):
        return []
    return [
        Column(title="bits", cells=[bits(p.bits_q32) for p in shown], rank=1, fixed=8),
        Column(
            title="bits/J",
            cells=[_per_joule(max(0, p.bits_q32) / (1 << 32), p.total_energy_uj) for p in shown],
            rank=1,
            fixed=8,
        ),
    ]


def _proof_columns(shown: Sequence[ProcessView] | Sequence[ProcessRecord]) -> list[Column]:
    """Builds the columns for inference energy and the ratio of proof to inference energy."""
    if not any(p.inference_uj or p.proof_uj for p in shown):
        return []
    return [
        Column(
            title="infer",
            cells=[joules(p.inference_uj) if p.inference_uj else "–" for p in shown],
            rank=3,
            fixed=7,
        ),
        Column(title="proof/inf", cells=[proof_ratio(p) for p in shown], rank=2, fixed=9),
    ]


def proof_ratio(process: ProcessView | ProcessRecord) -> str:
    """Formats the ratio of proof energy to inference energy; a dash if there was no inference."""
    if process.inference_uj == 0:
        return "–"
    return significant(process.proof_uj / process.inference_uj)


def _select_rows(
    processes: Sequence[ProcessView], rows_max: int
) -> tuple[Sequence[ProcessView], Sequence[ProcessView]]:
    """Returns the processes to show and the processes to hide, given a limit of `rows_max`.

    Processes that have not exited are shown first, then those that use the most power.
    """
    assert rows_max > 0
    if len(processes) <= rows_max:
        return processes, ()
    ranked = sorted(
        range(len(processes)),
        key=lambda index: (
            processes[index].outcome is not None,
            -processes[index].power_mw,
            -processes[index].energy_uj,
            index,
        ),
    )
    shown = set(ranked[:rows_max])
    return (
        [process for index, process in enumerate(processes) if index in shown],
        [process for index, process in enumerate(processes) if index not in shown],
    )


def _tally(labels: Iterable[str]) -> str:
    """Counts labels, the most frequent first: `3 finished, 2 bankrupt`."""
    return ", ".join(f"{count} {label}" for label, count in Counter(labels).most_common())


def _per_joule(results: float, energy_uj: int) -> str:
    """Formats a count of results or bits per joule; a dash if the count or the energy is zero."""
    if results == 0 or energy_uj == 0:
        return "–"
    return significant(results / (energy_uj / 1e6))


def _time_to_bankruptcy(process: ProcessView) -> str:
    """Formats the time to bankruptcy; a dash after exit or if the balance is not falling."""
    if process.outcome is not None or process.bankrupt_in_s is None:
        return "–"
    return seconds(process.bankrupt_in_s)


def _unless_exited(process: ProcessView, text: str) -> str:
    return "–" if process.outcome is not None else text


def _dim(text: str) -> Text:
    from rich.text import Text

    return Text(text, style="dim")


def run_line(record: RunRecord) -> str:
    """Counts outcomes in one line: `8 processes in 75 s: 3 finished, 2 bankrupt`."""
    listed = _tally(map(outcome_label, record.processes))
    noun = "process" if len(record.processes) == 1 else "processes"
    suffix = ", interrupted by Ctrl-C or SIGTERM" if record.interrupted else ""
    return (
        f"{len(record.processes)} {noun} in {seconds(record.wall_ns / NS_PER_S)}{suffix}: {listed}"
    )
