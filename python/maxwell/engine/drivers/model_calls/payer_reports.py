"""Groups the reports on model calls that jobs send to their accounts' home nodes.

Each such process has a `RemotePayer`, which writes its reports and takes the answers. An answer may
grant a *lease*, an amount to spend without asking, which a last report must return after the exit.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING, Final

from maxwell.engine.drivers.model_calls.report_schedule import LOST_NS, RETRY_NS, next_group_ns
from maxwell.records.energy_cost_pair import NOTHING, Amount

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.remote_payer import RemotePayer
    from maxwell.records.call_approvals import Answer, CallReport, Report

_CHECK_NS: Final = RETRY_NS // 2
"""The interval at which all payers are checked. In between, only those with changes are."""


@dataclass(slots=True)
class _LastReport:
    """Returns the lease of a closed payer. It is repeated until `home` answers."""

    home: str
    report: CallReport
    due_ns: int


class PayerReports:
    """Sends each job's report when it is due.

    Attributes:
        send: passes a home node's name, and reports by process number, to the API process.
        on_lease: is given a job whose lease has changed.
        changed: the payers that the next `run` asks for a report, in order of their changes.
    """

    def __init__(self) -> None:
        self.send: Callable[[str, list[tuple[int, Report]]], object] = lambda _home, _all: None
        self.on_lease: Callable[[ProcessEntry], None] = lambda _job: None
        self.changed: Final[dict[RemotePayer, None]] = {}
        self._payers: dict[int, RemotePayer] = {}
        self._by_job: dict[int, list[RemotePayer]] = {}
        self._last_reports: dict[int, _LastReport] = {}
        self._last_numbers = count(-1, -1)  # Negative, as a judge or sandbox reuses its number.
        self._checked_ns = 0

    def add(self, payer: RemotePayer) -> None:
        self._payers[payer.number] = payer
        self._by_job.setdefault(payer.job.number, []).append(payer)

    def remove(self, number: int, last: CallReport | None) -> None:
        """Forgets a process. Its `last` report goes with the next group."""
        payer = self._payers.pop(number)
        self.changed.pop(payer, None)
        self._by_job[payer.job.number].remove(payer)
        if not self._by_job[payer.job.number]:
            del self._by_job[payer.job.number]
        if last is not None:
            due_ns = next_group_ns(self._checked_ns)
            self._last_reports[next(self._last_numbers)] = _LastReport(payer.home, last, due_ns)

    def unused_lease(self, job: int) -> Amount | None:
        """Returns what a job and its sandboxes may still reserve; None if they have no lease."""
        leases = (payer.unused_lease for payer in self._by_job.get(job, ()))
        parts = [lease for lease in leases if lease is not None]
        return sum(parts, NOTHING) if parts else None

    def run(self, now_ns: int) -> None:
        """Sends the reports that have changed, and repeats those that are due."""
        if not (self._payers or self._last_reports):
            return
        groups: dict[str, list[tuple[int, Report]]] = defaultdict(list)
        payers = list(self.changed)
        self.changed.clear()
        is_group_due = now_ns >= next_group_ns(self._checked_ns)
        if is_group_due or now_ns - self._checked_ns >= _CHECK_NS:
            self._checked_ns = now_ns
            payers = list(self._payers.values())
            for number, last in self._last_reports.items():
                if now_ns >= last.due_ns:
                    groups[last.home].append((number, last.report))
                    last.due_ns = now_ns + LOST_NS
        for payer in payers:
            report = payer.take_report(now_ns)
            if report is not None:
                groups[payer.home].append((payer.number, report))
        for home, group in groups.items():
            self.send(home, group)

    def on_answers(self, answers: Iterable[tuple[int, int, Answer | None]], now_ns: int) -> None:
        """Applies answers, each given with its process number and the report's version."""
        for number, version, answer in answers:
            if number in self._payers:
                self._payers[number].on_answer(version, answer, now_ns)
            elif number in self._last_reports:
                last = self._last_reports.pop(number)
                if answer is None:
                    last.due_ns = next_group_ns(now_ns)
                    self._last_reports[number] = last

    def on_api_restart(self) -> None:
        """Repeats the reports that the previous API process may not have delivered."""
        for payer in self._payers.values():
            payer.abandon_report()
