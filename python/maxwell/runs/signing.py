"""Signs a run's score when it is saved. `maxwell.audit.verify_score` checks the result.

Jobs can write to the run directory, so nothing in it is trusted. Logs and records are hashed in the
node's state directory, and each other file must still have the digest with which it was written.
"""

from __future__ import annotations

import errno
import time
from hashlib import sha256
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from maxwell.api.state_dir import LOGS_DIR, SCORE_MARK_FILE
from maxwell.audit.signed_files import ChangedFile, describe_file, files_below
from maxwell.config.variants import varied_names
from maxwell.receipts.key import node_signer, run_signer
from maxwell.receipts.score_statement import BatchTotals, ScoreStatement, SignedFile, sign_score
from maxwell.records.run_directory import NODE_DIR, RECORDS_DIR, STATUS_FILE, TASKS_FILE
from maxwell.records.run_files import RunFiles
from maxwell.records.task_results import Task
from maxwell.runs.history import describe_tasks
from maxwell.runs.results import RunStatus
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from maxwell.api.models import BatchProgress


def announce_score(state: Path) -> None:
    """Makes the next node in `state` sign that its run has a score, so that none can be removed.

    A node with a temporary key cannot sign a score, because the key ends with it.
    """
    _, warning = run_signer()
    if warning is None:
        (state / SCORE_MARK_FILE).touch()
    else:
        (state / SCORE_MARK_FILE).unlink(missing_ok=True)


def signed_score(state: Path, directory: Path, written: Mapping[str, str]) -> bytes | None:
    """Returns the contents of `score.cbor`, or None if the node has no lasting key.

    Args:
        state: the state directory of the stopped node.
        directory: the run directory.
        written: the SHA-256 of each result file as it was written, by its path in `directory`.

    Raises:
        OSError: a file has been changed.
        ConfigError: a file or the key cannot be read.
    """
    if not (state / SCORE_MARK_FILE).exists():
        return None
    signed = list(_node_files(state))
    with RunFiles(directory) as files:
        for path, digest in written.items():
            file = describe_file(files, path)
            _require_digest(path, file.digest.hex(), digest)
            signed.append(file)
        (line,) = _lines(files, STATUS_FILE, written)
        process = msgspec.json.decode(line, type=RunStatus).process
        totals = None
        if process.batch:
            billed_microusd = sum(model.cost_microusd for model in process.models)
            totals = _totals(process.batch, billed_microusd, _lines(files, TASKS_FILE, written))
    signer = node_signer()
    statement = ScoreStatement(
        public_key=signer.public_key,
        name=process.name,
        signed_unix_ns=time.time_ns(),
        maxwell=__version__,
        totals=totals,
        files=sorted(signed, key=lambda file: file.path),
    )
    return sign_score(statement, signer)


def _node_files(state: Path) -> Iterator[SignedFile]:
    try:
        with RunFiles(state) as files:
            for path in files_below(state, [LOGS_DIR, RECORDS_DIR]):
                yield replace(describe_file(files, path), path=f"{NODE_DIR}/{path}")
    except ChangedFile as error:
        raise OSError(errno.EINVAL, error.message) from error


def _totals(progress: BatchProgress, billed_microusd: int, lines: list[bytes]) -> BatchTotals:
    tasks = map(msgspec.json.Decoder(Task).decode, lines)
    rows = ([task.values[column] for column in progress.columns] for task in tasks)
    return BatchTotals(
        tasks=progress.count,
        tasks_digest=bytes.fromhex(str(describe_tasks(progress.columns, rows)["sha256"])),
        varied=tuple(varied_names(progress.vary)),
        solved=progress.score_counts["solved"],
        unsolved=progress.score_counts["unsolved"],
        billed_microusd=billed_microusd,
    )


def _lines(files: RunFiles, path: str, written: Mapping[str, str]) -> list[bytes]:
    with files.require(path) as file:
        data = file.read()
    _require_digest(path, sha256(data).hexdigest(), written[path])
    return data.splitlines()


def _require_digest(path: str, actual: str, expected: str) -> None:
    if actual != expected:
        raise OSError(errno.EBUSY, f"another process has changed {path}")
