"""Encrypts the variables of unfinished jobs and batches in a copy of the state database.

A row with variables is encrypted with ChaCha20-Poly1305, under a key that HKDF derives from the
node's signing key. In its place remains a *stand-in*, which has no variables and is cancelled. So a
copy that is restored without the key has all accounts, and runs no job without its variables.

Rows are edited as JSON, because a copy keeps the format of the release that wrote it.
"""

from __future__ import annotations

import json
import secrets
import sqlite3
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from maxwell.errors import ConfigError, NodeError
from maxwell.market.receipts.key import (
    DATA_VARIABLE,
    KEY_FILE,
    format_public_key,
    key_path,
    node_key,
)
from maxwell.records.exit_causes import Cancellation

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator
    from pathlib import Path

    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

type _Row = dict[str, Any]

_NONCE_BYTES: Final = 12
_REASON: Final = "restored without the key to its environment variables"
_CANCELLED: Final = {
    "cancellation": Cancellation("killed", _REASON, "kill_requested"),
    "is_stopped_by_total": False,
    "paused_by": None,
}
"""The fields of a batch's cursor that keep its queued tasks from starting."""


def encrypt_rows(database: Path, public_key: bytes) -> None:
    """Replaces the rows that have variables, and erases them from the file.

    Args:
        database: a copy that no node uses.
        public_key: the key that a restore of the copy will require; empty if any serves.

    Raises:
        ConfigError: MX2011 if there are such rows and this machine lacks the key, MX1601 if the key
            is unreadable.
        NodeError: MX2008 if the database cannot be read or written.
    """
    with _connect(database) as connection:
        if not (stand_ins := list(_stand_ins(connection))):
            return
        cipher = _cipher(_signing_key(public_key))
        connection.execute("CREATE TABLE IF NOT EXISTS encrypted_rows (name, key, value)")
        for name, key, stand_in in stand_ins:
            query = f"SELECT CAST(value AS BLOB) FROM {name} WHERE key = ?"  # noqa: S608 - trusted table name
            (value,) = connection.execute(query, (key,)).fetchone()
            nonce = secrets.token_bytes(_NONCE_BYTES)
            encrypted = nonce + cipher.encrypt(nonce, value, f"{name}/{key}".encode())
            connection.execute(
                "INSERT INTO encrypted_rows VALUES (?, ?, ?)", (name, key, encrypted)
            )
            _put(connection, name, key, json.dumps(stand_in).encode())


def decrypt_rows(database: Path, signing_key: Ed25519PrivateKey | None, *, may_cancel: bool) -> int:
    """Reverses `encrypt_rows`, and returns the number of jobs and batches that stay cancelled.

    Raises:
        ConfigError: MX2011 if the key does not decrypt a row, unless it `may_cancel`.
        NodeError: MX2008 if the database cannot be read or written.
    """
    with _connect(database) as connection:
        if not _has_table(connection, "encrypted_rows"):
            return 0
        cancelled: set[int] = set()  # Jobs and batches take their numbers from one sequence.
        for name, key, encrypted in connection.execute("SELECT * FROM encrypted_rows").fetchall():
            value = signing_key and _decrypted(_cipher(signing_key), encrypted, f"{name}/{key}")
            if value:  # Its table's name is then authentic too.
                _put(connection, name, key, value)
            else:
                cancelled.add(key)
        if cancelled and not may_cancel:
            raise ConfigError(
                "the backup's environment variables are damaged, or encrypted with another key",
                code="MX2011",
                hint=f"pass the original machine's {KEY_FILE} with --key FILE; --new-key restores "
                "the node but cancels the jobs that need them",
            )
        connection.execute("DROP TABLE encrypted_rows")
    return len(cancelled)


def _stand_ins(connection: sqlite3.Connection) -> Iterator[tuple[str, int, _Row]]:
    """Yields the table, key and replacement of each row to encrypt."""
    for number, job in _rows(connection, "processes"):
        if _remove_variables(job):
            yield "processes", number, job | {"kill_reason": _REASON}
    cursors = dict(_rows(connection, "batch_cursors"))
    for number, template in _rows(connection, "batches"):
        if _remove_variables(template):
            yield "batches", number, template
            yield "batch_cursors", number, cursors[number] | _CANCELLED


def _remove_variables(row: _Row) -> bool:
    """Edits the row of a job or a batch, and returns whether it had any."""
    removed = [row["config"].pop(name, None) for name in ("env", "guest_env", "tenant_grant")]
    if row.get("cluster_job"):  # A portable batch has them in the submission of its jobs.
        cluster_job = json.loads(row["cluster_job"])
        submission = json.loads(cluster_job["work"])
        removed.append(submission["process"].pop("env", None))
        row["cluster_job"] = json.dumps(cluster_job | {"work": json.dumps(submission)})
    return any(removed)


def _signing_key(public_key: bytes) -> Ed25519PrivateKey:
    if not public_key:
        return node_key()
    if key_path().exists() and (key := node_key()).public_key().public_bytes_raw() == public_key:
        return key
    raise ConfigError(
        f"cannot encrypt the environment variables of unfinished jobs: {key_path()} is not the "
        f"node's signing key {format_public_key(public_key)}",
        code="MX2011",
        hint=f"run the command as the node's user, with the node's {DATA_VARIABLE}",
    )


def _cipher(signing_key: Ed25519PrivateKey) -> ChaCha20Poly1305:
    derivation = HKDF(SHA256(), length=32, salt=None, info=b"maxwell backup")
    return ChaCha20Poly1305(derivation.derive(signing_key.private_bytes_raw()))


def _decrypted(cipher: ChaCha20Poly1305, data: bytes, place: str) -> bytes | None:
    try:
        return cipher.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], place.encode())
    except InvalidTag, ValueError:
        return None


@contextmanager
def _connect(database: Path) -> Generator[sqlite3.Connection]:
    """Runs one transaction, and then rewrites the file without the rows that it has replaced."""
    try:
        with closing(sqlite3.connect(database)) as connection:
            connection.execute("PRAGMA temp_store = MEMORY")  # No secret may reach /var/tmp.
            with connection:
                yield connection
            if connection.total_changes:
                connection.execute("VACUUM")
    except (sqlite3.Error, ValueError, KeyError) as error:
        raise NodeError(f"failed to rewrite {database}: {error}", code="MX2008") from error


def _has_table(connection: sqlite3.Connection, name: str) -> bool:
    return bool(connection.execute("SELECT 1 FROM pragma_table_info(?)", (name,)).fetchall())


def _rows(connection: sqlite3.Connection, name: str) -> Iterator[tuple[int, _Row]]:
    if _has_table(connection, name):
        for key, value in connection.execute(f"SELECT key, value FROM {name}"):  # noqa: S608 - trusted table name
            yield key, json.loads(value)


def _put(connection: sqlite3.Connection, name: str, key: int, value: bytes) -> None:
    connection.execute(f"UPDATE {name} SET value = ? WHERE key = ?", (value, key))  # noqa: S608 - trusted table name
