"""Hides the secrets in the commands of a run's saved statuses, as its history does."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from maxwell.config.batches import split_member_name
from maxwell.config.redaction import REDACTED, Redactor
from maxwell.records.history import History

if TYPE_CHECKING:
    from maxwell.batch.runs.results import SavedJob
    from maxwell.records.api.models import Process


class CommandRedaction:
    """Redacts the jobs of the batch or job `name`, given the content of its history, if any.

    Only the history was written with the submission's variables at hand, and a status may have cut
    a secret in two. So if the history hides anything in the command, jobs get that command itself.
    """

    def __init__(self, name: str, history: bytes | None) -> None:
        self._name = name
        self._redactor = Redactor(os.environ.items())
        commands: list[tuple[str, ...]] = []
        with suppress(ValueError, RecursionError, msgspec.MsgspecError):
            runs = msgspec.json.decode(history or b"", type=History).runs
            commands = [run.command for run in runs]
        self._has_history = bool(commands)
        hiding = [words for words in commands if any(REDACTED in word for word in words)]
        self._command = hiding[-1] if hiding else None

    def process(self, process: Process) -> Process:
        """Returns a status without secrets in its command; the same object if it has none."""
        is_submitted = self._name in (process.name, split_member_name(process.name)[0])
        if not (is_submitted and self._has_history):
            what, quoted = self._redactor.text(process.what), self._redactor.text(process.quoted)
        elif self._command is not None:
            what, quoted = " ".join(self._command), shlex.join(self._command)
        else:
            return process
        if (what, quoted) == (process.what, process.quoted):
            return process
        return replace(process, what=what, quoted=quoted)

    def job(self, job: SavedJob) -> SavedJob:
        """Also drops the paths of the node's state, which name the user's home."""
        if job.kept is not None:
            job = replace(job, kept=replace(job.kept, log="", call_log=""))
        process = self.process(job.process)
        if process is job.process:
            return job
        record, earlier = (_with_command(one, process.quoted) for one in (job.record, job.earlier))
        return replace(job, process=process, record=record, earlier=earlier)


def _with_command(record: msgspec.Raw, command: str) -> msgspec.Raw:
    """Replaces the command that the record of a VM repeats."""
    if b'"vm":{' not in bytes(record):
        return record
    fields = msgspec.json.decode(record)
    fields["vm"]["command"] = command
    return msgspec.Raw(msgspec.json.encode(fields))
