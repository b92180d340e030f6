"""The stages of a judged attempt, and what the engine collects for its verdict.

An attempt has two processes, one after the other: its command, and then its judge, which has
`Job.judged_exit` set. Each has its own `JudgeState`, which `judged_exits` advances at its exit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

if TYPE_CHECKING:
    from maxwell.engine.core.judge_output import JudgeOutput
    from maxwell.records.exit_status import ExitStatus
    from maxwell.records.judging import Judging

type Stage = Literal["running", "awaits_judge", "judged", "unjudged", "void"]
type Event = Literal[
    "judge_due", "verdict", "job_ended", "host_killed", "host_killed_after_shortage"
]

_TRANSITIONS: Final[dict[tuple[Stage, Event], Stage]] = {
    # A judge follows a finished command, or a judge that a shutdown has stopped.
    ("running", "judge_due"): "awaits_judge",
    ("running", "verdict"): "judged",
    # The job has no judge, its judge was skipped, or that has failed.
    ("running", "job_ended"): "unjudged",
    # A failure for which the host's lack of memory is to blame is no verdict.
    ("judged", "host_killed"): "unjudged",
    # If the command has lacked memory too, its work is not judged again; it must run again.
    ("judged", "host_killed_after_shortage"): "void",
    ("unjudged", "host_killed_after_shortage"): "void",
}
"""The stage that follows an event. Any other event leaves the stage as it is."""


class JudgeState:
    """One process's part in a judged attempt."""

    def __init__(self) -> None:
        self.stage: Stage = "running"

        # Collected while the command runs.
        self.errors = b""
        """The end of the standard error of a batch's command."""
        self.function_error = ""
        """The type of the exception that the job's own command has raised, if it is a function."""
        self.has_printed = False
        """Whether it has written to its standard output."""
        self.answer_end = b""
        """The end of its standard output, if it has had a key withheld."""
        self.answer_failure: ExitStatus | None = None
        """Set if the log lacks some of the command's standard output, which no judge may see."""

        # Set when the judge is given its input.
        self.answer_digest = ""
        self.answer_start = b""
        """The beginning of that input."""
        self.loss = ""
        """Why the output of a kept attempt cannot be judged, now or later."""
        self.output: JudgeOutput | None = None

        # Set at the exit.
        self.unjudged_exit: ExitStatus | None = None
        """How the command ended, if a judge was due after this process."""
        self.findings: Judging | None = None
        """What the judge's own exit has shown; `judging_of` completes it."""

    @property
    def is_next(self) -> bool:
        """Whether the process has exited, and its job continues with its judge."""
        return self.stage == "awaits_judge"

    @property
    def has_answered(self) -> bool:
        """Whether a command whose judge is next has printed something, and has succeeded."""
        return self.has_printed and self.unjudged_exit is not None and self.unjudged_exit.is_clean

    @property
    def has_verdict(self) -> bool:
        return self.stage == "judged"

    def advance(self, event: Event) -> None:
        """Moves to the stage that follows an event."""
        self.stage = _TRANSITIONS.get((self.stage, event), self.stage)
