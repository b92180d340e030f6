"""Notices a command or a judge that crashes whatever its task, before a batch pays for all tasks.

One crash may be the fault of an answer. The same error on all of the first tasks is that of the
set-up. So each run of a batch checks its judge, and the command of each variant and step:

- While all of its results are one error, their verdicts are *withheld*, and the tasks unscored.
- After `CRASHES_MAX` of them, no further attempt starts.
- Any other result shows that it works, which releases the verdicts and reverses the stop.

An error that is not clearly one of the set-up is also released if the run ends with fewer crashes,
or if it recurs after the user has resumed the batch. That does not apply to a judge that has never
given a verdict, because nothing shows that it can accept any answer.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.records.model_bill import total

if TYPE_CHECKING:
    from maxwell.config import JobRequest
    from maxwell.records.api.models import Process
    from maxwell.records.task_results import TaskAttempt

CRASHES_MAX: Final = 3
JUDGE: Final = -1
"""The key of the judge's check. Those of commands number each variant's steps, from 0."""
_SETUP_KINDS: Final = frozenset({"setup", "variable", "file"})
_PARTICULARS: Final = re.compile(r"\w*\d\w*")
"""The words in which an error differs between tasks, such as IDs and temporary names."""
_ABOUT_NAME: Final = re.compile(
    r"(?:Name|Syntax|Indentation|Attribute|Type|Reference)Error|ImportError: cannot import name"
)
"""Unlike a missing script or variable, such errors come from the answers if they differ."""


class Crash(NamedTuple):
    """An error that may not depend on the answer."""

    error: str
    is_setup: bool
    """Whether the program cannot run as it stands, as after a failed import."""

    def is_like(self, error: str) -> bool:
        return _PARTICULARS.sub("", self.error) == _PARTICULARS.sub("", error)

    def has_type_of(self, other: Crash) -> bool:
        """Ignores the message, which may quote a task's key, unless it quotes a name in code."""
        name = self.error.partition(":")[0]
        return name == other.error.partition(":")[0] and not _ABOUT_NAME.match(self.error)

    @property
    def is_lack(self) -> bool:
        """Whether something is missing, which may have another name for each task."""
        return self.is_setup and not _ABOUT_NAME.match(self.error)


class CrashCheck(msgspec.Struct, frozen=True, omit_defaults=True):
    """Evidence about a command or its judge, collected in one run of a batch."""

    first: Crash | None = None
    crashes: int = 0
    """The tasks on which it has crashed for the first time, so that each resume gets further."""
    works: bool = False

    @property
    def is_stopped(self) -> bool:
        return self.crashes >= CRASHES_MAX

    def after(
        self, crash: Crash | None, earlier: TaskAttempt | None, *, may_stop: bool, is_unproven: bool
    ) -> CrashCheck:
        """Adds a result, given the task's previous one from the same command or judge.

        `is_unproven` is true for a judge that has never given a verdict. Unless `may_stop`, the
        count stays below `CRASHES_MAX`. `WORKS` ends the check, and so releases its verdicts.
        """
        if self.works or crash is None:
            return WORKS
        first = self.first or crash
        is_alike = crash.is_like(first.error) or (crash.is_lack and first.is_lack)
        if not (is_alike or (is_unproven and crash.has_type_of(first))):
            return WORKS
        if earlier is None or not crash.is_like(earlier.error):  # It is new for this task.
            is_counted = may_stop or self.crashes + 1 < CRASHES_MAX
            return CrashCheck(first, self.crashes + is_counted)
        if (crash.is_setup or is_unproven) and earlier.verdict == "interrupted":
            return CrashCheck(first, self.crashes)
        return WORKS  # It has recurred after a resume, and is not clearly the set-up's.


UNTRIED: Final = CrashCheck()
WORKS: Final = CrashCheck(works=True)


def command_crash(config: JobRequest, exited: Process) -> Crash | None:
    """Returns the error of a job whose command has failed, unless an answer may have caused it."""
    bill = total(exited.judging.command_models if exited.judging else exited.models)
    if exited.cause != "exited" or not exited.error or exited.error_kind == "hidden":
        return None
    if bill.last_error or bill.truncated or bill.refused or bill.reached_own_max:
        return None
    kind = exited.error_kind
    # Without a judge, a command may explain its own verdict.
    precedes_answer = bool(config.judge) and not bill.calls_or_reuses
    if kind in _SETUP_KINDS or kind == "crash" or precedes_answer:
        return Crash(exited.error, kind in _SETUP_KINDS)
    return None


def judge_crash(exited: Process) -> Crash | None:
    """Returns the error with which a judge has rejected an answer, unless it is about that."""
    kind = exited.error_kind
    if exited.cause != "wrong_answer" or not exited.error:
        return None
    is_setup = kind in _SETUP_KINDS
    return Crash(exited.error, is_setup) if is_setup or kind == "crash" else None
