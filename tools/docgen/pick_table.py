"""Renders the results of `benches/pick.py`, each of which has several figures."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from docgen.benchmark_tables import MACHINE, RESULTS_FILE

if TYPE_CHECKING:
    from collections.abc import Iterator


class PickReplay(msgspec.Struct, frozen=True):
    """The results of one setting. All figures are fractions."""

    goal: str
    variants: int
    parallel: int
    value: float
    ok: bool
    interval: tuple[float, float]
    target: float | None
    pilot: float
    share_of_table: float
    wrong: float
    wrong_by_2_points: float


def pick_replays() -> Iterator[PickReplay]:
    """Yields the recorded results."""
    for line in RESULTS_FILE.read_bytes().splitlines():
        record = msgspec.json.decode(line)
        if record["of"] == "pick" and record["bench"] != MACHINE:
            yield msgspec.convert(record, PickReplay)


def pick_costs() -> Iterator[str]:
    """Yields the table's lines."""
    yield (
        "| `--pick` | Variants | `--parallel` | Relative cost | Target | Pilot by hand "
        "| Share of the whole table's cost | Wrong | By over 2 points |"
    )
    yield "|---" * 9 + "|"
    yield from map(_row, pick_replays())


def _row(replay: PickReplay) -> str:
    low, high = replay.interval
    target = ""
    if replay.target is not None:
        target = f"≤ {replay.target}" + ("" if replay.ok else " (missed)")
    shares = (replay.share_of_table, replay.wrong, replay.wrong_by_2_points)
    cells = (
        f"`{replay.goal}`",
        str(replay.variants),
        f"{replay.parallel:,}",
        f"{replay.value:.2f} ({low:.2f} to {high:.2f})",
        target,
        f"{replay.pilot:.2f}",
        *(f"{100 * share:.0f} %" for share in shares),
    )
    return f"| {' | '.join(cells)} |"
