"""Adds transcripts to a report's attempts, for as many tasks as there is room."""

from __future__ import annotations

from itertools import chain, groupby
from typing import TYPE_CHECKING, Final

from maxwell.batch.page.contents import TranscriptPart
from maxwell.batch.page.excerpts import Excerpts
from maxwell.batch.publishing.withholding import CALLS_WITHHELD
from maxwell.config.job_names import unqualified_name
from maxwell.records.call_list import CallGap
from maxwell.util.printable_text import encodable
from maxwell.views.pages.assembly import script_json
from maxwell.views.transcript_turns import turns

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from maxwell.batch.page.contents import ListedTask, Run
    from maxwell.batch.publishing.publication import Publication
    from maxwell.batch.runs.readers import ProcessReader
    from maxwell.records.task_results import TaskAttempt
    from maxwell.records.transcript import Exchange, Turn

_RUN_BYTES_MIN: Final = 250_000
"""A few readable transcripts are more useful than shreds of all."""
_RUN_BYTES_MAX: Final = 4_000_000
PARTS_MAX: Final = 2_000
"""Of one attempt. An agent's step has about three."""
_TITLE_CHARS_MAX: Final = 300
_PART_BYTES: Final = len('["assistant",,""],')


class TranscriptBudget:
    """Shares `bytes_max` among the transcripts of the runs in `histories`."""

    def __init__(
        self,
        batch: ProcessReader,
        publication: Publication,
        histories: Mapping[str, Sequence[TaskAttempt]],
        bytes_max: int,
    ) -> None:
        self._batch = batch
        self._publication = publication
        self._histories = histories
        self._bytes_left = bytes_max
        share = bytes_max // max(1, len(histories))
        self._run_bytes_max = min(max(share, _RUN_BYTES_MIN), _RUN_BYTES_MAX)
        self._is_full = False
        self.left_out_count = 0
        """The attempts whose transcripts had no room."""
        self.shortened_count = 0
        """The texts that were shortened."""

    def add_to(self, tasks: Iterable[ListedTask]) -> None:
        """Begins with the tasks that have an unsolved run."""
        first: dict[str, Run] = {}
        later: dict[str, Run] = {}
        for task in tasks:
            has_unsolved = any(run.score == "unsolved" for run in task.runs)
            chosen = first if has_unsolved else later
            chosen.update((unqualified_name(run.name), run) for run in task.runs if run.attempts)
        for waiting in (first, later):
            self._read(waiting)
            for run in waiting.values():
                self._mark_missing(run)

    def _read(self, waiting: dict[str, Run]) -> None:
        """Gives `waiting` runs their transcripts, and removes them from it, until room runs out."""
        if self._is_full or not waiting:
            return
        # The whole batch's transcript is read, because a job's own lacks its earlier attempts.
        for name, group in groupby(self._named_items(), key=lambda pair: pair[0]):
            if name not in waiting:
                continue
            self._is_full = not self._add(waiting[name], (item for _, item in group))
            if self._is_full:
                return
            self._mark_missing(waiting.pop(name))
            if not waiting:
                return

    def _named_items(self) -> Iterator[tuple[str, Exchange | CallGap]]:
        """Yields the batch's calls and gaps, each with the name of its run."""
        gaps: list[str] = []
        # The final None yields the gaps that follow the last call.
        for exchange in chain(self._batch.transcript(on_gap=gaps.append), [None]):
            for gap in gaps:
                name, _, reason = gap.partition(": ")
                yield name, CallGap(reason)
            gaps.clear()
            if exchange is not None:
                yield exchange.job or "", exchange

    def _add(self, run: Run, items: Iterable[Exchange | CallGap]) -> bool:
        """Returns False, and adds nothing, if there is no room."""
        excerpts = Excerpts(self._run_bytes_max)
        transcripts: list[list[TranscriptPart]] = [[] for _ in run.attempts]
        placed = _placed_items(self._published(items), self._histories[run.name])
        for place, group in groupby(placed, key=lambda pair: pair[0]):
            _extend(transcripts[place], turns(item for _, item in group), excerpts)
        titles = [script_json(part.title).encode() for parts in transcripts for part in parts]
        size = excerpts.size_bytes + sum(len(title) + _PART_BYTES for title in titles)
        if size > self._bytes_left:
            return False
        self._bytes_left -= size
        self.shortened_count += excerpts.shortened_count
        for attempt, parts in zip(run.attempts, transcripts, strict=True):
            attempt.transcript = tuple(parts)
        return True

    def _published(self, items: Iterable[Exchange | CallGap]) -> Iterator[Exchange | CallGap]:
        has_withheld = False
        for item in items:
            if isinstance(item, CallGap):
                yield CallGap(self._publication.masker.text(item.reason))
            elif (exchange := self._publication.exchange(item)) is not None:
                has_withheld = False
                yield exchange
            elif not has_withheld:
                has_withheld = True
                yield CallGap(CALLS_WITHHELD)

    def _mark_missing(self, run: Run) -> None:
        for attempt in run.attempts:
            if attempt.transcript or not attempt.usage.calls:
                continue
            if self._is_full:
                attempt.is_transcript_left_out = True
                self.left_out_count += 1
            else:
                attempt.transcript = (TranscriptPart("gap", "its calls were not kept"),)


def _placed_items(
    items: Iterable[Exchange | CallGap], history: Sequence[TaskAttempt]
) -> Iterator[tuple[int, Exchange | CallGap]]:
    """Yields a run's calls and gaps, each with the position of its attempt in `history`."""
    place = 0
    for item in items:
        found = place if isinstance(item, CallGap) else _attempt_of(item, history)
        if found is not None:
            place = found
            yield place, item


def _attempt_of(exchange: Exchange, history: Sequence[TaskAttempt]) -> int | None:
    """Returns None for the call of a replaced judge, or of an attempt that has not ended."""
    for place, attempt in enumerate(history):
        if exchange.pid == (attempt.latest_pid if exchange.is_judge else attempt.pid):
            return place
    if exchange.is_judge:
        return None
    # An attempt has the process ID of its last restart.
    return next((place for place, one in enumerate(history) if exchange.pid < one.pid), None)


def _extend(parts: list[TranscriptPart], added: Iterable[Turn], excerpts: Excerpts) -> None:
    for turn in added:
        for kind, title, text in _pieces(turn):
            if len(parts) == PARTS_MAX:
                parts.append(TranscriptPart("gap", "the rest of the transcript is left out"))
            if len(parts) > PARTS_MAX:
                return
            shown_title = encodable(title[:_TITLE_CHARS_MAX])
            parts.append(TranscriptPart(kind, shown_title, excerpts.keep(text)))


def _pieces(turn: Turn) -> Iterator[tuple[str, str, str]]:
    """Yields the kind, the title and the text of each part of a turn."""
    if turn.role == "note":
        yield "gap", turn.text, ""
        return
    labels = [turn.role]
    if turn.role == "assistant" and turn.model:
        labels.append(turn.model)
    if turn.is_judge:
        labels.append("the judge's call")
    elif turn.conversation > 1:
        labels.append(f"conversation {turn.conversation}")
    title = " · ".join(labels)
    if turn.reasoning:
        yield turn.role, f"{title} · reasoning", turn.reasoning
    if turn.text or not (turn.reasoning or turn.tool_calls):
        yield turn.role, title, turn.text
    for call in turn.tool_calls:
        yield turn.role, f"{title} · calls {call.name}", call.arguments
