"""Reports the exits of this node's processes to their batches."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.config.batches import member_name

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.node.services.batches.registry import BatchRegistry
    from maxwell.records.api.models import Process


class LocalExits:
    """Counts the jobs of the batches that run on this node alone, and ignores all others."""

    def __init__(self, registry: BatchRegistry) -> None:
        self._registry = registry

    def after_command(self, config: ProcessConfig, *, has_answered: bool) -> None:
        """Notes that a job's command has ended, and has left work for its judge."""
        batch = self._registry.active.get(config.batch)
        if batch is None or config.index not in batch.core.cursor.active:
            return
        if self._registry.watch(batch).after_command(config, has_answered=has_answered):
            self._registry.save(batch)

    def before_judge(self, config: ProcessConfig) -> None:
        """Notes that a job's judge is next, after its command or after a shutdown."""
        batch = self._registry.active.get(config.batch)
        if batch is not None and config.index in batch.core.cursor.active:
            self._registry.watch(batch).before_judge(config)

    def on_process_exit(self, config: ProcessConfig, exited: Process) -> None:
        """Adds the usage of a process, whose job may restart."""
        if (batch := self._registry.active.get(config.batch)) is not None:
            batch.core.add_process(config.index, exited)
            self._registry.save(batch)

    def on_job_exit(self, config: ProcessConfig, exited: Process | None) -> None:
        """Frees the slot of a job that will not restart."""
        batch = self._registry.active.get(config.batch)
        if batch is None or config.index not in batch.core.cursor.active:
            return
        if exited is not None:
            exited = self._registry.watch(batch).checked_exit(config, exited)
            batch.core.cursor.add_warnings(exited, batch.core.template)
        batch.core.end_attempt(config.index, exited)
        self._registry.save_exit(batch, config.index)

    def recover(self, resumed: set[str], lost: dict[str, Process]) -> None:
        """Accounts for the processes `lost` in a crash, and fails jobs that are not `resumed`."""
        for batch in list(self._registry.active.values()):
            if batch.core.template.is_portable:
                continue
            for index in sorted(batch.core.cursor.active):
                name = member_name(batch.name, index)
                if name in lost:
                    batch.core.add_process(index, lost[name])
                    self._registry.save(batch)
                if name not in resumed:
                    batch.core.end_attempt(index, lost.get(name))
                    self._registry.save_exit(batch, index)
