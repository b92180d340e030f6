"""Shows what judged batches solve for their cost, and how they share a scarce resource.

A batch has a `Standing` only while it competes for one. Its `used` is in microdollars if that
resource is dollars, and otherwise in microjoules. Below the full weight, it *yields* to the leader,
which solves more for its cost.
"""

from __future__ import annotations

from collections import defaultdict
from textwrap import wrap
from typing import TYPE_CHECKING, Final

from maxwell.records.api.batch_progress import progress_of
from maxwell.records.energy_kind import rests_on_default
from maxwell.records.model_bill import total
from maxwell.records.rate_limits import limit_text
from maxwell.units import PPM, format_cost
from maxwell.views.column_fitting import GAP, Column, plain_lines, short_name
from maxwell.views.number_format import joules, share, significant

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.api.models import Process
    from maxwell.records.batch_standing import Standing

RESOURCE_WORDS: Final = {
    "rate_limit": "the rate limit",
    "model_power": "model power",
    "cpu": "CPU time",
    "dollars": "today's dollars",
}
UNNAMED_LEADER: Final = "another payer's batch"
"""Stands for a batch of another account or grant, whose name the node does not reveal."""
OVERRIDE_HINT: Final = (
    "to override that, submit the batch with --bid or --urgency, "
    'or set verdict_weights = "off" under [node]'
)
_NAME_WIDTH_MAX: Final = 20
"""Leaves room at 80 columns for the name of the batch that a row yields to."""
_WAIT_WIDTH_MIN: Final = 20
_NAMES_MAX: Final = 3
"""A sentence names this many batches, and counts the rest."""


def confirmed_energy_uj(batch: Process) -> int:
    """Includes the estimate for model calls, except for the reservations of unconfirmed ones."""
    if not batch.used_uj:
        return batch.energy_uj
    return max(0, batch.used_uj - total(batch.models).unconfirmed_uj)


def _rated_energy_uj(batch: Process) -> int:
    """Returns 0, which gives no rate per joule, if the energy rests on a default estimate."""
    return 0 if rests_on_default(batch.models, batch.used_uj) else confirmed_energy_uj(batch)


def share_lines(batch: Process) -> list[str]:
    """Explains a batch's results for their cost, and its share if it competes with others."""
    if (standing := progress_of(batch).standing) is None:
        rate = _per_million(batch.results, _rated_energy_uj(batch))
        return [f"results per joule: {rate}"] if batch.results and rate else []
    lines: list[str] = []
    solved, energy_uj = _solved_and_energy(batch)
    if rate := _per_million(solved, energy_uj):
        basis = ", without model calls" if standing.resource == "cpu" else ""
        lines.append(
            f"results per joule: {rate} ({solved:,} solved for {joules(energy_uj)}{basis})"
        )
    if rate := _per_dollar(batch):
        cost = format_cost(standing.used)
        lines.append(f"results per dollar: {rate} ({standing.solved:,} solved for {cost})")
    rivals = f"{standing.rivals + 1:,} judged batches"
    lines.append(f"share of {_resource(standing)}: {_share(standing)}, among {rivals}")
    if _is_behind(standing):
        lines += [f"its tasks wait because it yields {_yield_text(standing)}", OVERRIDE_HINT]
    return lines


def share_table(processes: Sequence[Process], width: int | None, rows_max: int = 0) -> list[str]:
    """Returns a table of the running batches that have a judge, and says which of them yield.

    Args:
        processes: may include jobs and other batches.
        width: the longest line, if there is a limit.
        rows_max: unless 0, the batches beyond this many are only counted.
    """
    judged = [p for p in processes if p.batch and p.batch.has_judge and p.outcome is None]
    judged.sort(key=_order)
    shown = judged[: rows_max or None]
    if not shown:
        return []
    lines = plain_lines(_columns(shown, width), width)
    if len(shown) < len(judged):
        lines.append(f"and {len(judged) - len(shown):,} more")
    for sentence in _yield_sentences(shown):
        lines += wrap(sentence, width, break_on_hyphens=False) if width else [sentence]
    return lines


def _order(batch: Process) -> tuple[int, str]:
    """Puts competing batches first, and among them those with the largest shares."""
    standing = progress_of(batch).standing
    return 1 if standing is None else -standing.share_ppm, batch.name


def _columns(batches: Sequence[Process], width: int | None) -> list[Column]:
    names = [short_name(_name(batch), _NAME_WIDTH_MAX) for batch in batches]
    columns = [Column(title="judged batch", cells=names, rank=0, justify="left")]
    figures = {
        "solved/J": _per_joule_cells(batches),
        "solved/USD": [_per_dollar(batch) for batch in batches],
        "share": _share_cells(batches),
    }
    for title, cells in figures.items():
        if any(cells) or title == "solved/J":
            columns.append(Column(title=title, cells=[cell or "–" for cell in cells], rank=0))
    waits = [_wait(batch) for batch in batches]
    if not any(waits):
        return columns
    if width is not None:
        room = max(_WAIT_WIDTH_MIN, width - sum(column.width + GAP for column in columns))
        waits = [text if len(text) <= room else f"{text[: room - 1]}…" for text in waits]
    cells = [text or "–" for text in waits]
    return [*columns, Column(title="why it waits", cells=cells, rank=1, justify="left")]


def _per_joule_cells(batches: Sequence[Process]) -> list[str]:
    """Leaves out the energy of model calls only if all rows do, so that they can be compared."""
    standings = [progress_of(batch).standing for batch in batches]
    are_local = [one is not None and one.resource == "cpu" for one in standings]
    cells: list[str] = []
    for batch, is_local in zip(batches, are_local, strict=True):
        if is_local and not all(are_local):
            cells.append(_per_million(batch.results, _rated_energy_uj(batch)))
        else:
            cells.append(_per_million(*_solved_and_energy(batch)))
    return cells


def _share_cells(batches: Sequence[Process]) -> list[str]:
    """Names the resource of each share, unless all are of the same."""
    standings = [progress_of(batch).standing for batch in batches]
    if len({standing.resource for standing in standings if standing}) > 1:
        return [f"{_share(one)} of {_resource(one)}" if one else "" for one in standings]
    return [_share(one) if one else "" for one in standings]


def _yield_sentences(batches: Sequence[Process]) -> list[str]:
    groups: defaultdict[str, list[str]] = defaultdict(list)
    for batch in batches:
        standing = progress_of(batch).standing
        if standing is not None and _is_behind(standing):
            groups[_yield_text(standing)].append(short_name(_name(batch)))
    sentences = [
        f"{_enumeration(names)} {'yields' if len(names) == 1 else 'yield'} {text}"
        for text, names in groups.items()
    ]
    return [*sentences, OVERRIDE_HINT] if sentences else []


def _enumeration(names: Sequence[str]) -> str:
    """Joins names, and counts those that are too many.

    >>> _enumeration("a"), _enumeration("abc"), _enumeration("abcde")
    ('a', 'a, b and c', 'a, b, c and 2 more')
    """
    if len(names) > _NAMES_MAX:
        names = [*names[:_NAMES_MAX], f"{len(names) - _NAMES_MAX:,} more"]
    *first, last = names
    return f"{', '.join(first)} and {last}" if first else last


def _wait(batch: Process) -> str:
    standing = progress_of(batch).standing
    if standing is not None and _is_behind(standing) and not batch.paused_by_user:
        return f"yields to {short_name(standing.leader) or UNNAMED_LEADER}"
    if batch.call_wait is not None:
        limit = batch.call_wait.limit
        return limit_text(limit.binding, limit.provider, limit.model)
    return batch.reason or ""


def _solved_and_energy(batch: Process) -> tuple[int, int]:
    """Returns the figures that decide a batch's weight, or else its totals."""
    standing = progress_of(batch).standing
    if standing is None or standing.resource == "dollars":
        return batch.results, _rated_energy_uj(batch)
    return standing.solved, standing.used


def _per_dollar(batch: Process) -> str:
    standing = progress_of(batch).standing
    if standing is None or standing.resource != "dollars":
        return ""
    return _per_million(standing.solved, standing.used)


def _per_million(solved: int, used: int) -> str:
    """Formats the results per joule or dollar from microjoules or microdollars, unless 0."""
    return significant(solved * 1e6 / used) if used else ""


def _share(standing: Standing) -> str:
    return share(standing.share_ppm / PPM)


def _is_behind(standing: Standing) -> bool:
    return standing.weight_ppm < PPM


def _resource(standing: Standing) -> str:
    return RESOURCE_WORDS[standing.resource]


def _name(batch: Process) -> str:
    return batch.qualified_name or batch.name


def _yield_text(standing: Standing) -> str:
    unit = "dollar" if standing.resource == "dollars" else "joule"
    leader = standing.leader or UNNAMED_LEADER
    return f"{_resource(standing)} to {leader}, which solves more per {unit}"
