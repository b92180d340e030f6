"""Stand-ins for a node, with which a benchmark drives the batch core."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.records.api.models import Process

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from maxwell.batch.core.results import ProvisionalResult
    from maxwell.records.call_approvals import CallUsage
    from maxwell.records.task_results import TaskResult

SOLVED: Final = Process(
    name="job",
    pid=1,
    account="default",
    state="dead",
    kind="command",
    what="agent",
    submitted_at="",
    age_ms=0,
    balance_credits=0,
    paid_credits=0,
    earned_credits=0,
    energy_uj=0,
    power_mw=0,
    bid_ppm=0,
    price_ppm=0,
    memory_bytes=0,
    outcome="finished",
    cause="exited",
    exit_code=0,
)


class MemoryResults:
    """The `TaskResults` of a batch whose nodes never fail."""

    def __init__(self) -> None:
        self._results: dict[int, TaskResult] = {}

    def is_recorded(self) -> bool:
        return True

    def get(self, index: int) -> TaskResult | None:
        return self._results.get(index)

    def all(self) -> dict[int, TaskResult]:
        return dict(sorted(self._results.items()))

    def set(self, index: int, result: TaskResult) -> None:
        self._results[index] = result

    def set_all(self, results: Mapping[int, TaskResult]) -> None:
        self._results.update(results)

    def name(self, index: int) -> str:
        return str(index)

    def provisional(self, index: int) -> ProvisionalResult | None:
        del index
        return None

    def set_provisional(self, index: int, result: ProvisionalResult | None) -> None:
        raise AssertionError(f"BUG: task {index} has the provisional result {result}")

    def all_provisional(self) -> Iterable[tuple[int, ProvisionalResult]]:
        return ()

    def charges(self, index: int) -> dict[str, CallUsage]:
        del index
        return {}
