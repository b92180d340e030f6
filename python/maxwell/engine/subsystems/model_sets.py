"""Routes inference calls to the set of models that a process may use.

A model set is the `[[model]]` tables and `proof` rewards of one file: the engine's own
configuration, or a fleet file that was submitted to the daemon. Each set has its own prover.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import InferenceRequested

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from maxwell.config import ProcessConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.worker_protocol import CellEvent, Message
    from maxwell.engine.subsystems.inference_jobs import InferenceSubsystem
    from maxwell.market.resolver_interface import ResolverState


class ModelSets(Subsystem):
    """Forwards the engine's hooks to one `InferenceSubsystem` per model set.

    Args:
        configured: the models in the engine's configuration; None if there are none.

    Attributes:
        by_job: the submitted set of each job or batch that has one, by name.
    """

    event_types = (InferenceRequested,)

    def __init__(self, configured: InferenceSubsystem | None) -> None:
        self._configured = configured
        self._sets = [] if configured is None else [configured]
        self._removed_uj = 0
        self.by_job: dict[str, InferenceSubsystem] = {}

    def of(self, entry: ProcessEntry) -> InferenceSubsystem | None:
        """Returns the model set of a process, or None if no models are available to it."""
        return self.by_job.get(entry.config.batch or entry.name, self._configured)

    def find_transformer(self, entry: ProcessEntry, name: str) -> Path | None:
        """Returns the store directory of one of a process's models, unless it is an ONNX model."""
        models = self.of(entry)
        return None if models is None else models.transformer_directory(name)

    def check_workload(self, process: ProcessConfig) -> None:
        """Raises `ConfigError` if a process cannot use the configured models that it names."""
        if self._configured is not None:
            self._configured.terms.check_workload(process)

    def add(self, models: InferenceSubsystem) -> None:
        """Registers a submitted set. The caller watches its `poll_fd`."""
        self._sets.append(models)
        models.on_start()

    def remove(self, models: InferenceSubsystem) -> None:
        """Removes a submitted set that no process uses, and stops its prover."""
        self._sets.remove(models)
        self._removed_uj += models.charged_uj
        models.close()

    def cpu_ns(self) -> int:
        """Returns the CPU time of the running provers."""
        return sum(models.prover.cpu_ns() for models in self._sets)

    def charged_uj(self) -> int:
        """Returns the energy of current and past provers that was attributed to processes."""
        return self._removed_uj + sum(models.charged_uj for models in self._sets)

    def send_signal(self, number: int) -> None:
        for models in self._sets:
            models.prover.send_signal(number)

    def memories(self) -> Iterator[tuple[str, ResolverState]]:
        """Yields the name and payment history of each `proof` reward."""
        for models in self._sets:
            yield from models.memories()

    @property
    def poll_fd(self) -> int | None:
        return None if self._configured is None else self._configured.poll_fd

    def on_start(self) -> None:
        if self._configured is not None:
            self._configured.on_start()

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        models = self.of(entry)
        return {} if models is None else models.spawn_fields(entry)

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        models = self.of(entry)
        assert models is not None, "BUG: inference call from a process without models"
        models.on_event(entry, event)

    def poll(self) -> None:
        for models in self._sets:
            models.poll()

    def on_epoch(self) -> None:
        for models in self._sets:
            models.on_epoch()

    def before_exit(self, entry: ProcessEntry) -> None:
        if (models := self.of(entry)) is not None:
            models.before_exit(entry)

    def forget(self, entry: ProcessEntry) -> None:
        if (models := self.of(entry)) is not None:
            models.forget(entry)

    def close(self) -> None:
        """Stops every prover."""
        while self._sets:
            self._sets.pop().close()
