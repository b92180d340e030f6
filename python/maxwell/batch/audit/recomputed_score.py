"""Recomputes a batch's score from tasks and totals whose signatures have been verified."""

from __future__ import annotations

from datetime import UTC, datetime
from itertools import cycle, groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.batch.core.pick_report import pick_report
from maxwell.batch.core.scores import scores_of
from maxwell.config.variants import combinations, rows_per_task, varied_names
from maxwell.errors import BadReceipt
from maxwell.market.audit.result import Check, SignedScore
from maxwell.records.export_files import SCORE_FILE
from maxwell.records.run_directory import STATUS_FILE, TASKS_FILE
from maxwell.records.score_tally import tally_tasks
from maxwell.records.withheld import Withheld
from maxwell.units import NS_PER_S
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from pathlib import Path

    from maxwell.market.audit.result import Audit
    from maxwell.market.receipts.score_statement import BatchTotals
    from maxwell.records.api.models import BatchProgress
    from maxwell.records.history import History, HistoryEntry
    from maxwell.records.model_bill import ModelBill
    from maxwell.records.pick import Pick
    from maxwell.records.task_results import Task

OTHER_PICK_NOTE: Final = (
    "the saved status has another pick, which reports show and this audit does not confirm; the "
    "one above follows from the attempts"
)
_conclusion: Final = attrgetter("choice", "rivals", "unscored", "is_priced")
"""The fields of a pick that an audit checks. An earlier build may not have saved the others."""


class ScoreEvidence(NamedTuple):
    """The signed facts of a batch, from its export or else from its node's last commit."""

    name: str
    signed_unix_ns: int
    maxwell: str
    totals: BatchTotals
    progress: BatchProgress
    tasks: Callable[[], Iterator[Task]]
    history: History
    models: tuple[ModelBill, ...] = ()
    is_exported: bool = True


def audit_score(evidence: ScoreEvidence, audit: Audit, task_list: Path | None) -> None:
    """Sets `audit.score`, and compares the batch's tasks with the auditor's list, if any.

    Raises:
        BadReceipt: if the totals do not follow from the attempts, or the list differs.
    """
    score = _recomputed(evidence, audit)
    if task_list is not None:
        from maxwell.batch.audit.verify_task_list import check_task_list

        withheld, is_exact = audit.withheld or Withheld(), evidence.progress.has_exact_values
        check = check_task_list(task_list, score, evidence.tasks, withheld, is_exact=is_exact)
        audit.checks.append(check)
    audit.score = score


def _recomputed(evidence: ScoreEvidence, audit: Audit) -> SignedScore:
    totals, progress, runs = evidence.totals, evidence.progress, evidence.history.runs
    whole, variants = tally_tasks(evidence.tasks(), totals.varied, _pilot_filter(evidence))
    for name, signed, counted in (
        ("tasks", totals.tasks, whole.tasks),
        ("solved tasks", totals.solved, whole.solved),
        ("unsolved tasks", totals.unsolved, whole.unsolved),
    ):
        if signed != counted:
            signer, source = (
                (SCORE_FILE, TASKS_FILE) if evidence.is_exported else ("the node", "its table")
            )
            raise BadReceipt(
                f"{signer} counts {signed:,} {name}, but {source} has {counted:,}",
                code="MX1612",
            )
    judges = _judges(runs)
    pick = _checked_pick(evidence, audit)
    signed_at = datetime.fromtimestamp(evidence.signed_unix_ns // NS_PER_S, UTC)
    return SignedScore(
        name=evidence.name,
        started_at=runs[0].started_at if runs and runs[0].action == "run" else None,
        signed_at=signed_at.isoformat(timespec="seconds"),
        version=evidence.maxwell,
        tasks_sha256=totals.tasks_digest.hex(),
        commands=[command for command, _ in groupby(run.command for run in runs)],
        judges=judges,
        replaced_judges=max(1, len(judges), len(progress.code.judges if progress.code else ())) - 1,
        resumes=sum(run.action == "resume" for run in runs),
        retries=sum(run.action == "retry" for run in runs),
        billed_microusd=totals.billed_microusd,
        total=whole,
        variants=variants,
        pick=pick,
        is_partial=bool(whole.skipped) or (pick is not None and whole.unscored_in_pilot > 0),
        rows_per_task=rows_per_task(progress.vary),
        code=progress.code,
        is_finished=evidence.is_exported,
        reused=sum(bill.reused for bill in evidence.models),
        reused_microusd=sum(bill.reused_microusd for bill in evidence.models),
        replay=progress.replay,
    )


def _pilot_filter(evidence: ScoreEvidence) -> Callable[[int], bool]:
    """Returns whether an index is in the pilot. A shuffle that cannot fit the list excuses none."""
    progress = evidence.progress
    if progress.tasks_max is not None and (shuffle := progress.shuffle) is not None:
        shuffled_rows = shuffle.tasks * shuffle.rows_per_task
        if shuffle.tasks < 1 or not 0 < shuffled_rows <= sum(1 for _ in evidence.tasks()):
            return lambda _index: True
    return progress.is_in_pilot


def _checked_pick(evidence: ScoreEvidence, audit: Audit) -> Pick | None:
    """Returns the pick that follows from the attempts, and compares the status's with it."""
    if (progress := evidence.progress).pick is None:
        return None
    pick = recomputed_pick(progress, evidence.totals, evidence.tasks)
    if _conclusion(pick) == _conclusion(progress.pick):
        source = f" in {TASKS_FILE}" if evidence.is_exported else ""
        audit.checks.append(Check("pick", f"follows from the attempts{source}"))
    elif pick.has_ended and evidence.is_exported and evidence.maxwell == __version__:
        raise BadReceipt(
            f"the pick in {STATUS_FILE} does not follow from the attempts in {TASKS_FILE}",
            code="MX1612",
        )
    else:  # A crash can leave the status behind its tasks, and a release may change the rule.
        audit.notes.append(OTHER_PICK_NOTE)
    return pick


def _judges(runs: Iterable[HistoryEntry]) -> list[str]:
    """Lists a repeated `--judge` again, because the program that it names may have changed."""
    judges: list[str] = []
    for run in runs:
        is_new = run.options.get("has_new_judge")
        if run.judge is not None and (is_new or judges[-1:] != [run.judge]):
            judges.append(run.judge)
    return judges


def recomputed_pick(
    progress: BatchProgress, totals: BatchTotals, read_tasks: Callable[[], Iterator[Task]]
) -> Pick:
    """Applies the rule to the tasks, whose number must be that of `totals`.

    Raises:
        BadReceipt: MX1612 if the status describes other tasks, or an impossible pick.
    """
    if not (_is_possible(progress, totals) and _has_rows(progress, totals.varied, read_tasks())):
        raise BadReceipt(f"the pick in {STATUS_FILE} does not fit {TASKS_FILE}", code="MX1612")
    scores = scores_of(str, ((task.index, task.result) for task in read_tasks()))  # Any names do.
    results = ((task.index, task.result) for task in read_tasks())
    return pick_report(replace(progress, scores=scores), results).pick


def _is_possible(progress: BatchProgress, totals: BatchTotals) -> bool:
    """Returns whether a pick's settings fit the signed totals, which also bounds the work on it."""
    assert progress.pick is not None, "BUG: the batch picks nothing"
    if progress.pick.margin is not None and progress.pick.margin <= 0:
        return False
    if varied_names(progress.vary) != list(totals.varied) or progress.count != totals.tasks:
        return False
    rows, shuffle = rows_per_task(progress.vary), progress.shuffle
    if shuffle is None or shuffle.rows_per_task != rows or shuffle.tasks < 1:
        return False
    return 0 < shuffle.tasks * rows <= progress.count and progress.count % rows == 0


def _has_rows(progress: BatchProgress, varied: Sequence[str], tasks: Iterator[Task]) -> bool:
    """Returns whether each row has the index and the values that its position implies."""
    rows = zip(tasks, cycle(combinations(progress.vary)))
    return all(
        task.index == index and all(task.values.get(name) == values[name] for name in varied)
        for index, (task, values) in enumerate(rows, 1)
    )
