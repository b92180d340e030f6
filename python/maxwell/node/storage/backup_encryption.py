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

_VERSION_MIN: Final = 7
"""The first schema version whose release decrypts rows. No migration up to it changes a row."""
_NONCE_BYTES: Final = 12
_REASON: Final = "restored without the key to its environment variables"
_CANCELLED: Final = {
    "cancellation": Cancellation("killed", _REASON, "kill_requested"),
    "is_stopped_by_total": False,
    "paused_by": None,
}
"""The fields of a batch's cursor that keep its queued tasks from starting."""


def write_encrypted_copy(database: Path, target: Path, public_key: bytes) -> bool:
    """Copies a database row by row, so that no variable, even a deleted one, reaches a disk.

    Args:
        database: a state database, which a node may be using.
        target: a new file, which gets mode 0600.
        public_key: the key that a restore of the copy will require; empty if any serves.

    Returns:
        Whether the copy got a newer schema version. That stops a release which would restore the
        stand-ins, and so cancel the jobs.

    Raises:
        ConfigError: MX2011 if a row has variables and this machine lacks the key, MX1601 if the key
            is unreadable.
        NodeError: MX2008 if the database cannot be read or the copy cannot be written.
    """
    target.touch(0o600)
    with (
        _transaction(target, f"failed to copy {database} to {target}") as copy,
        closing(sqlite3.connect(database)) as source,
    ):
        source.execute("BEGIN")  # All reads see one commit of the node.
        stand_ins = {(name, key): row for name, key, row in _stand_ins(source)}
        _copy_tables(source, copy, stand_ins)
        if not stand_ins:
            return False
        cipher = _cipher(_signing_key(public_key))
        copy.execute("CREATE TABLE IF NOT EXISTS encrypted_rows (name, key, value)")
        for name, key in stand_ins:
            query = f"SELECT CAST(value AS BLOB) FROM {name} WHERE key = ?"  # noqa: S608 - trusted table name
            (value,) = source.execute(query, (key,)).fetchone()
            nonce = secrets.token_bytes(_NONCE_BYTES)
            encrypted = nonce + cipher.encrypt(nonce, value, f"{name}/{key}".encode())
            copy.execute("INSERT INTO encrypted_rows VALUES (?, ?, ?)", (name, key, encrypted))
        if is_older := source.execute("PRAGMA user_version").fetchone()[0] < _VERSION_MIN:
            copy.execute(f"PRAGMA user_version = {_VERSION_MIN}")
        return is_older


def decrypt_rows(database: Path, signing_key: Ed25519PrivateKey | None, *, may_cancel: bool) -> int:
    """Reverses the encryption, and returns the number of jobs and batches that stay cancelled.

    Raises:
        ConfigError: MX2011 if the key does not decrypt a row, unless it `may_cancel`.
        NodeError: MX2008 if the database cannot be read or written.
    """
    with _transaction(database, f"failed to rewrite {database}") as connection:
        if not _has_table(connection, "encrypted_rows"):
            return 0
        cancelled: set[int] = set()  # Jobs and batches take their numbers from one sequence.
        for name, key, encrypted in connection.execute("SELECT * FROM encrypted_rows").fetchall():
            value = signing_key and _decrypted(_cipher(signing_key), encrypted, f"{name}/{key}")
            if value:  # Its table's name is then authentic too.
                connection.execute(f"UPDATE {name} SET value = ? WHERE key = ?", (value, key))  # noqa: S608 - trusted table name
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


def _copy_tables(
    source: sqlite3.Connection, copy: sqlite3.Connection, stand_ins: dict[tuple[str, int], _Row]
) -> None:
    for setting in ("page_size", "application_id", "user_version"):
        (value,) = source.execute(f"PRAGMA {setting}").fetchone()
        copy.execute(f"PRAGMA {setting} = {value}")
    tables = "SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB 'sqlite_*'"
    for name, definition in source.execute(tables):
        copy.execute(definition)
        cursor = source.execute(f"SELECT * FROM {name}")  # noqa: S608 - trusted table name
        rows = (
            (row[0], json.dumps(stand_in).encode())
            if (stand_in := stand_ins.get((name, row[0])))
            else row
            for row in cursor
        )
        placeholders = ", ".join("?" * len(cursor.description))
        copy.executemany(f"INSERT INTO {name} VALUES ({placeholders})", rows)  # noqa: S608 - trusted table name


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
def _transaction(database: Path, failure: str) -> Generator[sqlite3.Connection]:
    try:
        with closing(sqlite3.connect(database)) as connection:
            connection.execute("PRAGMA temp_store = MEMORY")  # No secret may reach /var/tmp.
            with connection:
                yield connection
    except (sqlite3.Error, ValueError, KeyError) as error:
        raise NodeError(f"{failure}: {error}", code="MX2008") from error


def _has_table(connection: sqlite3.Connection, name: str) -> bool:
    return bool(connection.execute("SELECT 1 FROM pragma_table_info(?)", (name,)).fetchall())


def _rows(connection: sqlite3.Connection, name: str) -> Iterator[tuple[int, _Row]]:
    if _has_table(connection, name):
        for key, value in connection.execute(f"SELECT key, value FROM {name}"):  # noqa: S608 - trusted table name
            yield key, json.loads(value)
