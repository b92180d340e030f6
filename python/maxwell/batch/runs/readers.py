"""The read-only interface that a live node and a saved run have in common."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.records.api.models import Process
    from maxwell.records.call_list import ModelCall
    from maxwell.records.comparison import Comparison
    from maxwell.records.task_results import Task
    from maxwell.records.threshold import Threshold
    from maxwell.records.transcript import Exchange


class NodeReader(Protocol):
    """A `SyncNode` or a `SavedRun`."""

    def process(self, name: str) -> ProcessReader: ...

    def processes(self, *, ended: bool = False) -> list[Process]: ...


class ProcessReader(Protocol):
    """A job or a batch. `SyncProcess` documents the methods."""

    @property
    def name(self) -> str: ...

    @property
    def node(self) -> NodeReader: ...

    def info(self) -> Process: ...

    def why(self) -> str: ...

    def tasks(self, *, outputs: bool = False) -> Iterator[Task]: ...

    def task(self, index: int) -> Task | None: ...

    def compare(self, *columns: str) -> Comparison: ...

    def threshold(self, solved_min: str | None = None) -> Threshold: ...

    def output(
        self,
        *,
        follow: bool = True,
        previous: bool = False,
        all_attempts: bool = False,
        attempt: int = 0,
    ) -> Iterator[tuple[int, bytes]]: ...

    def calls(
        self, *, follow: bool = False, on_gap: Callable[[str], object] = ...
    ) -> Iterator[ModelCall]: ...

    def transcript(self, *, on_gap: Callable[[str], object] = ...) -> Iterator[Exchange]: ...
