"""How a process ended, and the statuses that several parts of the engine give."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from maxwell.records.exit_causes import Cause
from maxwell.records.states import Outcome

type Setback = Literal["paused", "crowded", "lost_file"]
"""An outside cause that may explain the failure of a batch's process.

`crowded` means that it timed out after longer waits for a core than its clock leaves out.
`lost_file` means that a file of the agent went missing during the run.
"""
type ErrorKind = Literal[
    "", "variable", "file", "hidden", "work", "setup", "outage", "answer", "crash"
]
"""The kind of cause that an error message names.

A `variable` is not set or its key is withheld, or a sandbox lacks a `file` of the project, or one
that is `hidden` from it on purpose. A judge lacks the `work` that its job was to write. After a
`setup` error, such as a failed import, the program cannot run as it stands. An `outage` is that of
a model's provider. `answer` is typical of reading, running or rejecting an answer. `crash` is any
other crash, and an ordinary message has no kind.
"""


class ExitStatus(msgspec.Struct, frozen=True):
    """How a process ended."""

    outcome: Outcome
    cause: Cause
    reason: str
    """The text that people see. No code may depend on it; a user's kill request can set it."""
    exit_code: int | None = None
    unsupported: tuple[str, ...] = ()
    setback: Setback | msgspec.UnsetType = msgspec.UNSET
    error: str | msgspec.UnsetType = msgspec.UNSET
    """The line of output with which the command of a batch's job, or else its judge, failed."""
    error_kind: ErrorKind | msgspec.UnsetType = msgspec.UNSET
    missing_file: str | msgspec.UnsetType = msgspec.UNSET
    """The path in the project that an error of the kind `file` is about."""

    @property
    def is_clean(self) -> bool:
        return self.cause == "exited" and not self.exit_code

    def message(self, op: str) -> dict[str, object]:
        """Returns the `kill` or `stop` message with which a cell records this status."""
        fields = {"outcome": self.outcome, "cause": self.cause, "reason": self.reason}
        return {"op": op, **fields, "exit_code": self.exit_code}

    def before_start(self) -> ExitStatus:
        """Returns the status of a process that this shutdown kept from starting."""
        return ExitStatus(self.outcome, self.cause, f"never started because {self.reason}")


CELLS_LOST: Final = ExitStatus("lost", "supervisor_lost", "all worker processes failed")
JOB_TIMEOUT: Final = ExitStatus("deadline", "timeout", "reached its deadline")
NODE_SHUTDOWN: Final = ExitStatus("killed", "node_shutdown", "the node was shut down")
NODE_CRASH: Final = ExitStatus("lost", "node_lost", "the node shut down unexpectedly")


def run_timeout(held_ns: int) -> ExitStatus:
    """Returns the status at a run's time limit, which waits for model calls have extended."""
    note = ", not counting the waits of its model calls" if held_ns else ""
    return ExitStatus("deadline", "timeout", f"the run reached its time limit{note}")
