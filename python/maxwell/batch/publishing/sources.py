"""Gathers what a `Publication` needs from a run directory or a node."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from maxwell.batch.publishing.publication import Publication
from maxwell.batch.publishing.terms import node_terms, run_terms
from maxwell.batch.runs.results import RECORD_BYTES_MAX
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.client.sync import SyncNode
from maxwell.errors import MaxwellError
from maxwell.records.private_terms import PrivateTerms
from maxwell.records.run_directory import HISTORY_FILE
from maxwell.records.run_files import RunFiles

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.batch.runs.readers import NodeReader, ProcessReader
    from maxwell.records.api.models import Process


def publication_of(
    batch: ProcessReader, status: Process, run: Path | None, *, with_judge: bool = False
) -> Publication:
    """Prepares a batch or job, whose run directory is `run` if it has one."""
    node, terms, history = batch.node, PrivateTerms(), None
    if run is not None:
        with RunFiles(run) as files:
            terms, history = run_terms(run), files.read(HISTORY_FILE, RECORD_BYTES_MAX)
    elif isinstance(node, SyncNode):
        terms = node_terms(node, batch.name)
    tasks = batch.tasks() if status.batch else ()
    earlier = node.status.withheld if isinstance(node, SavedRun) else None
    return Publication(status, tasks, terms, history, with_judge=with_judge, earlier=earlier)


def has_energy_meter(node: NodeReader, batch: Process) -> bool:
    """Returns False if that is unknown, as in a cluster, or to a grant that cannot ask."""
    if isinstance(node, SavedRun):
        return node.status.has_energy_meter
    with suppress(MaxwellError):
        return isinstance(node, SyncNode) and not batch.node and node.info().provenance == "silicon"
    return False
