"""The records that a report's scripts read. The page contains no other data."""

from __future__ import annotations

import msgspec

from maxwell.batch.page.excerpts import Text
from maxwell.records.comparison import Comparison
from maxwell.records.judging import Verdict
from maxwell.records.task_results import Score


class Usage(msgspec.Struct, frozen=True, array_like=True):
    """The bill of a run or an attempt."""

    calls: int
    cost_microusd: int
    unconfirmed_microusd: int
    energy_uj: int


class TranscriptPart(msgspec.Struct, frozen=True, array_like=True):
    """A message, its reasoning, one of its tool calls, or a gap."""

    kind: str
    """The role of its turn, or `gap`."""
    title: str
    text: Text = ""


class Attempt(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One answer. Transcripts are added last, as far as there is room."""

    number: int
    step: int = 0
    verdict: Verdict
    failure: str = ""
    """The way in which it is unsolved, such as `crash`."""
    error: Text = ""
    reason: Text = ""
    grade: float | None = None
    is_deciding: bool = True
    is_extra: bool = False
    usage: Usage
    answer: Text = ""
    errors: Text = ""
    judge_output: Text = ""
    transcript: tuple[TranscriptPart, ...] = ()
    is_transcript_left_out: bool = False


class Run(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A row of the batch: one task, with one variant, in one repetition."""

    name: str
    variant: int = 0
    """Its position in `Summary.variants`."""
    repetition: int = 1
    score: Score
    is_solved_by_extra_try: bool = False
    grade: float | None = None
    reason: Text = ""
    """Its state, if it has no attempt."""
    usage: Usage
    attempts: tuple[Attempt, ...] = ()


class ListedTask(msgspec.Struct, frozen=True):
    """A row of the original task list."""

    id: str
    values: list[Text]
    """One for each of `Summary.columns`."""
    runs: list[Run]


class Settings(msgspec.Struct, frozen=True):
    """The options of the first run, or of a resume or retry."""

    title: str
    values: list[tuple[str, str]]


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """Everything but the tasks."""

    name: str
    about: str
    score: str
    failures: list[str]
    score_counts: dict[Score, int]
    """The number of runs with each score, also of those that the page has no room for."""
    notices: list[str]
    command: str
    settings: list[Settings]
    status: dict[str, object]
    """The fields of the batch's `Process` that the scripts shared with the web UI read."""
    comparison: Comparison | None = None
    plot: str = ""
    """A data URL, or empty."""
    columns: list[str]
    """Those of the original task list."""
    judge_only: list[str]
    input_column: str
    """The column that describes a task in the list, or empty."""
    variants: list[str]
    """Their labels. A batch that varies nothing has one."""
    has_repetitions: bool
