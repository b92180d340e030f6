"""Keeps a grant's holder from the responses, conversations and files that another has stored.

All holders share the node's account at a provider, which serves any of its objects by ID.
"""

from __future__ import annotations

import os
import re
import sqlite3
from contextlib import suppress
from functools import cache
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.parsing.offload import offload_if_large

if TYPE_CHECKING:
    from collections.abc import Iterable

_REMEMBERED_MAX: Final = 4_000_000
_REFERENCES_MAX: Final = 20_000
_ESCAPE: Final = re.compile(rb"\\u00(2[d-f]|[3467][0-9a-f]|5[0-9af])", re.IGNORECASE)
_REFERENCE: Final = re.compile(
    rb'"(?:id|conversation|previous_(?:response|message)_id|file_?(?:id|[uU]ri))"\s*:\s*'
    rb'"(?:[^"?#]{0,200}/)?([\w.:@-]{1,512})'
)


class StoredObjects:
    """One holder's view of the file in which a node's workers record who has created each ID."""

    def __init__(self, path: str, holder: str) -> None:
        self._path, self._holder = path, _digest(holder)

    def add(self, ids: Iterable[str]) -> None:
        """Records new objects. A full disk must not cost the client a reply that it paid for."""
        if rows := [(_digest(name), self._holder) for name in ids if name]:
            with suppress(OSError, sqlite3.Error), _connect(self._path) as database:
                database.executemany("INSERT OR IGNORE INTO owners VALUES (?, ?)", rows)
                database.execute(
                    "DELETE FROM owners WHERE rowid <= last_insert_rowid() - ?", (_REMEMBERED_MAX,)
                )

    async def check(self, path: str, data: bytes) -> None:
        """Raises `Refusal` if a request names an object that only other holders have created."""
        names = set(path.split("/"))
        if not path.endswith("/files"):
            names |= await offload_if_large(data, lambda: _references(data))
        query = "SELECT max(holder = ?) FROM owners WHERE id = ?"
        try:
            database = _connect(self._path)
            for name in names:
                if database.execute(query, (self._holder, _digest(name))).fetchone() == (0,):
                    raise Refusal("request", f"{name!r} belongs to another holder's grant")
        except (OSError, sqlite3.Error) as error:
            raise Refusal("failed", f"failed to read who owns stored objects: {error}") from error


def _references(data: bytes) -> set[str]:
    r"""Returns the IDs in a JSON body, however they are escaped.

    >>> sorted(_references(rb'{"\u0069d" : "a\u005Fb", "fileUri": "https:\/\/h\/files\/c?d/e"}'))
    ['a_b', 'c']
    """
    plain = _ESCAPE.sub(lambda match: bytes([int(match[1], 16)]), data)
    names = {match[1].decode() for match in _REFERENCE.finditer(plain)}
    if len(names) > _REFERENCES_MAX:
        raise Refusal("size", f"the request has more than {_REFERENCES_MAX:,} IDs")
    return names


def _digest(text: str) -> int:
    return int.from_bytes(sha256(text.encode(errors="replace")).digest()[:8], signed=True)


@cache
def _connect(path: str) -> sqlite3.Connection:
    os.close(os.open(path, os.O_CREAT, 0o600))
    database = sqlite3.connect(path)
    database.executescript(
        "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;"
        "CREATE TABLE IF NOT EXISTS owners (id INTEGER, holder INTEGER, UNIQUE (id, holder))"
    )
    return database
