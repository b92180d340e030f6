"""Decides when a job next reports its model calls to the node that has its account."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from maxwell.records.call_approvals import REPORT_INTERVAL_S, Report
from maxwell.units import NS_PER_S

RETRY_NS: Final = NS_PER_S // 4
RETRY_NS_MAX: Final = NS_PER_S
"""The intervals between reports while a call waits for funds or the payer is unreachable."""
LOST_NS: Final = 30 * NS_PER_S
"""The API process has answered by then, unless it has crashed."""
_INTERVAL_NS: Final = REPORT_INTERVAL_S * NS_PER_S


def next_group_ns(now_ns: int) -> int:
    """Returns the next time at which a node reports on all the jobs that hold funds."""
    return (now_ns // _INTERVAL_NS + 1) * _INTERVAL_NS


class Idle(Struct, frozen=True):
    """The job holds nothing of the payer's. Only a change causes a report."""


class Scheduled(Struct, frozen=True):
    """The next report goes out at `due_ns`, or earlier after a change."""

    due_ns: int


class Outstanding(Struct, frozen=True):
    """A report awaits its answer, and changes wait too. At `due_ns`, it counts as lost."""

    report: Report
    due_ns: int


type State = Idle | Scheduled | Outstanding


class ReportSchedule:
    """The state of one job's reports, of which at most one is outstanding.

    It begins `Idle`. Sending a report makes it `Outstanding`, from any state. The answer makes it
    `Scheduled`, for a retry or for the next group, or `Idle` again.

    Attributes:
        is_changed: whether something has happened that the latest report does not state.
    """

    def __init__(self) -> None:
        self.is_changed = False
        self._state: State = Idle()
        self._retry_ns = RETRY_NS

    @property
    def outstanding(self) -> Report | None:
        """The report that awaits its answer."""
        return self._state.report if isinstance(self._state, Outstanding) else None

    def is_due(self, now_ns: int) -> bool:
        """Returns whether a report must go out now."""
        state = self._state
        if isinstance(state, Outstanding):
            return now_ns >= state.due_ns
        if self.is_changed:
            return True
        return isinstance(state, Scheduled) and now_ns >= state.due_ns

    def on_sent(self, report: Report, now_ns: int) -> None:
        """Waits for the answer to a report that states all changes so far."""
        self._state = Outstanding(report, due_ns=now_ns + LOST_NS)
        self.is_changed = False

    def abandon_report(self) -> None:
        """Takes an outstanding report for lost. Its answer still counts until it is replaced."""
        if isinstance(self._state, Outstanding):
            self._state = Outstanding(self._state.report, due_ns=0)

    def report_at(self, due_ns: int) -> None:
        self._state = Scheduled(due_ns)

    def retry_soon(self, now_ns: int, *, has_progressed: bool) -> None:
        """Schedules a retry. The interval doubles after each answer that brought no progress."""
        self._state = Scheduled(now_ns + self._retry_ns)
        if has_progressed:
            self._retry_ns = RETRY_NS
        else:
            self._retry_ns = min(RETRY_NS_MAX, 2 * self._retry_ns)

    def become_idle(self) -> None:
        self._state = Idle()
