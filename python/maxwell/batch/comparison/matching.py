"""Chooses the rows on which runs are compared."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.batch.runs.task_pairing import TaskPairing, list_of_run, row_places, shared_positions
from maxwell.config.variants import rows_per_task, variants
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Hashable, Mapping, Sequence

    from maxwell.batch.comparison.opening import ComparedRun
    from maxwell.records.api.models import BatchProgress


class Matches:
    """The rows that all runs have. Positions start at 0, and those in the first run are the keys.

    Attributes:
        has_variants: whether any run has several. Otherwise, the varied values need not match.
        id_column: the column by which tasks match; empty if they match by their values.
        places: for each shared variant and repetition, its position in a task of each run.
        tasks: for each shared task, its position in the original list of each run.
        edited: the shared tasks whose values differ.
        unshared_count: the number of other tasks.

    Raises:
        ConfigError: MX1009 if the runs share no row, or as for `TaskPairing`.
    """

    def __init__(self, runs: Sequence[ComparedRun]) -> None:
        self.has_variants: Final = any(len(variants(run.progress.vary)) > 1 for run in runs)
        places = [row_places(run.progress.vary, by_variant=self.has_variants) for run in runs]
        self.places: Final = shared_positions(places)
        if not self.places:
            raise _mismatch("the runs share no variant", "run them with the same --vary")
        pairing = TaskPairing([list_of_run(run.batch, run.progress, run.history) for run in runs])
        self.id_column: Final = pairing.id_column
        positions = [
            _in_pilot(own, run.progress) for own, run in zip(pairing.positions, runs, strict=True)
        ]
        self.tasks: Final = shared_positions(positions)
        if not self.tasks:
            raise _mismatch(
                "the runs share no task",
                "tasks match by their `id` column, or else by all values that are not judge-only",
            )
        task_count = len({key for own in positions for key in own})
        self.unshared_count: Final = task_count - len(self.tasks)
        self.edited: Final = [at for at, task in self.tasks.items() if pairing.is_edited(task)]


def _in_pilot(positions: Mapping[Hashable, int], progress: BatchProgress) -> dict[Hashable, int]:
    size = rows_per_task(progress.vary)
    return {key: at for key, at in positions.items() if progress.is_in_pilot(at * size + 1)}


def _mismatch(text: str, hint: str) -> ConfigError:
    return ConfigError(f"cannot compare: {text}", code="MX1009", hint=hint)
