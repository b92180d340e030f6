"""Makes the copy of a run, or of a batch on a node, that `maxwell report --share` gives to others.

The copy is signed anew, so only the holder of the key that signed its source can make it.
"""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import tarfile
from contextlib import closing, contextmanager
from http.client import HTTPException
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.batch.audit.signed_files import RECORDS_PATH, files_below
from maxwell.batch.audit.verify_score import UNSIGNED_NOTE
from maxwell.batch.functions.columns import Column
from maxwell.batch.publishing.copy import require_clean_copy, write_copy
from maxwell.batch.publishing.node_batch import NodeBatch
from maxwell.batch.publishing.publication import Publication
from maxwell.batch.publishing.sources import publication_of
from maxwell.batch.publishing.terms import node_terms
from maxwell.batch.runs.run_audit import audit_run
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.client.requests import process_path
from maxwell.errors import BadReceipt, ConfigError, NodeError
from maxwell.market.receipts.key import format_public_key, key_path, node_signer
from maxwell.records.run_directory import NODE_DIR, SAVED_DIR, TYPES_FILE

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from maxwell.client.sync import SyncNode
    from maxwell.market.audit.result import Audit
    from maxwell.market.receipts.cose import Signer

_FILE_BYTES_MAX: Final = 128 << 20
"""Above the limits of a run's column types, and of a segment of its records."""


def share_run(run: SavedRun, path: Path, target: Path, *, with_judge: bool) -> Audit:
    """Writes a copy of the run in `path` to a new or empty directory, and returns its audit.

    Raises:
        ConfigError: the directory is in use, another key has signed the run, or the copy would
            have a secret.
        BadReceipt: the run has been changed since it was signed.
    """
    own_directories = (path.resolve() / name for name in (NODE_DIR, SAVED_DIR))
    if any(map(target.resolve().is_relative_to, own_directories)):
        raise _in_use(target)
    with _new_directory(target) as directory:
        audit = _passed_audit(path, str(path))
        signer, is_finished = _signer(path, audit), audit.score is None or audit.score.is_finished
        publication = _publication(run, path, with_judge=with_judge)
        _copy_types(run, publication, directory)
        if signer is None:
            _copy_records(run, publication, directory)
        write_copy(run, publication, directory, signer, is_finished=is_finished)
        return _passed_audit(directory, "the copy")


def share_batch(node: SyncNode, name: str, target: Path, *, with_judge: bool) -> Audit:
    """Like `share_run`, for the copy that the node of a finished batch makes and signs."""
    with _new_directory(target) as directory:
        route = process_path(name, "/copy?with_judge=1" if with_judge else "/copy")
        try:
            with node.opened("GET", route) as body, tarfile.open(fileobj=body, mode="r|") as tar:
                _unpack(tar, directory)
        except (tarfile.TarError, HTTPException) as error:
            raise NodeError(f"the copy of {name!r} broke off: {error}", code="MX2001") from error
        audit = _passed_audit(directory, "the copy")
        with SavedRun(directory) as copy:  # The node has not seen this shell's secrets.
            require_clean_copy(copy, _publication(copy, directory, with_judge=True))
        return audit


def write_batch_copy(node: SyncNode, name: str, directory: Path, *, with_judge: bool) -> None:
    """Writes what `share_batch` receives to an empty directory. It needs the key of `node`."""
    with closing(NodeBatch(node, name)) as batch:
        publication = Publication(
            batch.status.process,
            batch.tasks(),
            node_terms(node, name),
            batch.history(),
            with_judge=with_judge,
        )
        write_copy(batch, publication, directory, node_signer())
        batch.require_unchanged()


def _unpack(archive: tarfile.TarFile, directory: Path) -> None:
    """Creates only regular files, and only below `directory`."""
    for member in archive:
        source = archive.extractfile(member) if member.isreg() else None
        if source is None or not {"", ".", ".."}.isdisjoint(member.name.split("/")):
            raise tarfile.ReadError(f"unexpected entry {member.name!r}")
        (directory / member.name).parent.mkdir(parents=True, exist_ok=True)
        with (directory / member.name).open("xb") as file:
            shutil.copyfileobj(source, file)


def _publication(run: SavedRun, path: Path, *, with_judge: bool) -> Publication:
    return publication_of(run.process(run.name), run.status.process, path, with_judge=with_judge)


@contextmanager
def _new_directory(target: Path) -> Generator[Path]:
    """Yields a directory that becomes `target` unless an error occurs."""
    real_target = target.resolve()
    partial = real_target.with_name(f".maxwell-{secrets.token_hex(8)}")
    try:
        if real_target.exists() and os.listdir(real_target):
            raise _in_use(target)
        partial.mkdir(parents=True)
        yield partial
        partial.replace(real_target)
    except OSError as error:
        raise ConfigError(f"failed to write {target}: {error.strerror}") from error
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def _in_use(target: Path) -> ConfigError:
    return ConfigError(
        f"--share needs a new or empty directory, but {shlex.quote(str(target))} is in use",
        code="MX1020",
        hint="choose another one",
    )


def _passed_audit(path: Path, what: str) -> Audit:
    audit = audit_run(path)
    if audit.violation is not None:
        raise BadReceipt(
            f"{what} fails its audit: {audit.violation.message}",
            code=audit.violation.code,
            hint=f"run `maxwell explain {audit.violation.code}` for possible causes",
        )
    return audit


def _signer(path: Path, audit: Audit) -> Signer | None:
    """Returns None for a run whose results are unsigned. A copy must not make them look signed."""
    if UNSIGNED_NOTE in audit.notes:
        return None
    if key_path().exists() and format_public_key((signer := node_signer()).public_key) == audit.key:
        return signer
    raise ConfigError(
        f"--share signs the copy, so it needs the key that signed {path}, {audit.key}",
        code="MX1601",
        hint="ask the run's owner for a copy; one that you have received can be passed on as it is",
    )


def _copy_types(run: SavedRun, publication: Publication, directory: Path) -> None:
    progress = publication.status.batch
    if not (progress and (data := run.files.read(TYPES_FILE, _FILE_BYTES_MAX))):
        return
    columns = run.files.decode(TYPES_FILE, data, list[Column])
    kept = msgspec.to_builtins([column for column in columns if column.name in progress.columns])
    (directory / TYPES_FILE).write_bytes(msgspec.json.encode(publication.masker.record(kept)))


def _copy_records(run: SavedRun, publication: Publication, directory: Path) -> None:
    """Copies the receipts, which are all that an audit of an unsigned score can check."""
    for path in files_below(run.files.path, [RECORDS_PATH]):
        data = run.files.read(path, _FILE_BYTES_MAX) or b""
        publication.masker.require_clean(data, path)
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_bytes(data)
