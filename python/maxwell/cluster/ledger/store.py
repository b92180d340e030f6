"""Stores each home's ledger in JetStream as immutable chunks and one head.

The chunks hold a snapshot and older changes, and the head holds the newest changes. Only a
compare-and-set of the head commits anything, so a node that claims the head fences its last holder.
"""

from __future__ import annotations

import secrets
import zlib
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace
from nats.errors import Error as NatsError
from nats.js.errors import APIError, NotFoundError

from maxwell.batch.core.template import BatchTemplate
from maxwell.cluster.transport.jetstream import (
    DELETE_MARKER_TTL_S,
    REQUEST_TIMEOUT_S,
    STREAM,
    SUBJECTS,
    key_of,
)
from maxwell.cluster.transport.payload_limit import data_bytes_max
from maxwell.config.job_options import JOB_OPTIONS, SCHEMA_MIN, SCORES_SCHEMA
from maxwell.node.rpc.ledger_messages import Rows, apply_changes
from maxwell.records.stored_paths import decode_path

if TYPE_CHECKING:
    from maxwell.cluster.transport.connection import Client

CHUNK_BYTES: Final = 256 << 10
TAIL_BYTES_MAX: Final = 4 << 10
"""Size above which the changes in the head move to a chunk."""
CHANGE_CHUNKS: Final = 64
"""A new snapshot is due after this many chunks of changes for each chunk of the snapshot."""
_PREFIXES: Final = {SCHEMA_MIN: "", SCORES_SCHEMA: "schema10-"}
"""Keeps a node of an older release from adopting a ledger whose batch options it would drop.

The prefix precedes the generation in the stored head. Such a node then finds no chunks to read.
Stored heads can also have the prefixes of earlier schemas, all of which end with a hyphen.
"""
LEDGER_SCHEMAS: Final = tuple(_PREFIXES)
"""The possible values of `Version.schema`."""
_SCORES_FIELDS: Final = tuple(
    option.field or option.key
    for option in JOB_OPTIONS
    if option.schema == SCORES_SCHEMA and option.read and option.pins == "never"
)
_decode_template: Final = msgspec.json.Decoder(BatchTemplate, dec_hook=decode_path).decode


class Version(msgspec.Struct, frozen=True):
    """The contents of a ledger: `count` chunks, followed by `tail`."""

    generation: str = ""
    """A random part of the chunks' keys, so that two writers never share a key."""
    count: int = 0
    snapshot_count: int = 0  # How many of the chunks hold the snapshot.
    tail: Rows = {}
    sequence: int = 0
    """The number of the latest export from the engine that this version includes."""
    writer: str = ""  # The node that stored this version.
    scoring: tuple[str, ...] = ()
    """The keys of the batches that need `SCORES_SCHEMA`, and so restrict who may hold it."""

    @property
    def schema(self) -> int:
        """The schema that its holder must support."""
        return SCORES_SCHEMA if self.scoring else SCHEMA_MIN

    def restricted_by(self, changes: Rows) -> Version:
        """Returns the version with the restrictions that apply after some changes."""
        unchanged = (key for key in self.scoring if key not in changes)
        changed = (key for key, value in changes.items() if _needs_scores_schema(key, value))
        return replace(self, scoring=(*unchanged, *changed))

    @property
    def needs_snapshot(self) -> bool:
        return self.count > self.snapshot_count * CHANGE_CHUNKS


class Head(msgspec.Struct, frozen=True):
    """Names a ledger's holder and its current version. See also `Holding`."""

    lineage: str = ""  # A random ID, which distinguishes unrelated ledgers with the same name.
    term: int = 0  # Incremented whenever a node claims the ledger.
    holder: str = ""
    """Empty once an adopter has released the ledger."""
    epoch: int = 0
    """The holder's lease generation."""
    is_home: bool = False  # Whether the holder is the home, and not an adopter.
    version: Version = Version()
    bases: dict[int, Version] = {}
    """The version at the end of each of the home's terms, until the home has merged."""
    revision: int = 0
    """The store revision, or 0 if there is no head. Set when the head is read or written."""

    @property
    def versions(self) -> tuple[Version, ...]:
        return self.version, *self.bases.values()


class LedgerStore:
    """Reads and writes ledgers. Methods raise `NatsError` or `TimeoutError`, also on a conflict."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._js = client.jetstream(timeout=REQUEST_TIMEOUT_S)
        self._known: dict[str, dict[str, int]] = {}
        """The chunk count of each generation that may exist, by home."""
        self._garbage: list[str] = []

    async def head(self, home: str) -> Head:
        """Returns a ledger's head. It may be outdated, in which case `commit` fails."""
        try:
            message = await self._js.get_msg(STREAM, subject=_subject(home), direct=True)
        except NotFoundError:
            return Head()
        head = msgspec.msgpack.decode(zlib.decompress(message.data), type=Head)
        head = _with_generation(head, head.version.generation.rpartition("-")[2])
        return replace(head, revision=message.seq)

    async def commit(self, home: str, old: Head, new: Head) -> Head:
        """Replaces the head if it is still `old`."""
        known = self._known.setdefault(home, {})
        for version in old.versions:
            known.setdefault(version.generation, version.count)
        headers = {"Nats-Expected-Last-Subject-Sequence": str(old.revision)}
        prefix = _PREFIXES[new.version.schema]
        stored = _with_generation(new, prefix + new.version.generation)
        revision = await self._publish(_subject(home), _pack(stored), headers)
        for generation in known.keys() - {version.generation for version in new.versions}:
            self._garbage += (_subject(home, generation, n) for n in range(known.pop(generation)))
        return replace(new, revision=revision)

    async def read(self, home: str, version: Version) -> Rows:
        """Returns the rows of a version."""
        rows: Rows = {}
        stream, data = zlib.decompressobj(), bytearray()
        for number in range(version.count):
            subject = _subject(home, version.generation, number)
            message = await self._js.get_msg(STREAM, subject=subject, direct=True)
            if not message.data:
                raise NotFoundError
            data += stream.decompress(message.data)
            if stream.eof:
                apply_changes(rows, msgspec.msgpack.decode(data, type=Rows))
                stream, data = zlib.decompressobj(), bytearray()
        apply_changes(rows, version.tail)
        return rows

    async def snapshot(self, home: str, rows: Rows) -> Version:
        """Stores a version that has exactly `rows`."""
        version = await self._write_chunks(home, Version(secrets.token_hex(8)), rows)
        return replace(version, snapshot_count=version.count).restricted_by(rows)

    async def append(self, home: str, version: Version, changes: Rows) -> Version:
        """Extends a version that this store wrote. After a failure, start a new snapshot."""
        version = version.restricted_by(changes)
        tail = version.tail | changes
        if sum(len(key) + len(value) for key, value in tail.items()) <= TAIL_BYTES_MAX:
            return replace(version, tail=tail)
        return await self._write_chunks(home, version, tail)

    async def sweep(self, count: int) -> None:
        """Deletes up to `count` chunks that no head refers to."""
        marker = {"KV-Operation": "DEL"}
        with suppress(NatsError, TimeoutError):  # The next call retries.
            for subject in reversed(self._garbage[-count:]):
                try:
                    await self._publish(
                        subject, b"", marker | {"Nats-TTL": str(DELETE_MARKER_TTL_S)}
                    )
                except APIError:  # The stream does not allow TTLs.
                    await self._publish(subject, b"", marker)
                self._garbage.pop()

    async def _write_chunks(self, home: str, version: Version, rows: Rows) -> Version:
        data, count = _pack(rows), version.count
        chunk_bytes = min(CHUNK_BYTES, data_bytes_max(self._client))
        for start in range(0, len(data), chunk_bytes):
            subject = _subject(home, version.generation, count)
            await self._publish(subject, data[start : start + chunk_bytes], None)
            count = self._known.setdefault(home, {})[version.generation] = count + 1
        return replace(version, count=count, tail={})

    async def _publish(self, subject: str, data: bytes, headers: dict[str, str] | None) -> int:
        if not self._client.is_connected:
            raise TimeoutError  # The client would buffer the write.
        return (await self._js.publish(subject, data, headers=headers)).seq


def _needs_scores_schema(key: str, value: bytes) -> bool:
    """Returns whether a row is a portable batch with an option that an older holder would drop."""
    if not (value and key.startswith("batches/")):
        return False
    template = _decode_template(value)
    config = template.config
    return template.is_portable and any(getattr(config, name) for name in _SCORES_FIELDS)


def _with_generation(head: Head, generation: str) -> Head:
    return replace(head, version=replace(head.version, generation=generation))


def _subject(home: str, *chunk: str | int) -> str:
    return ".".join((SUBJECTS + key_of("ledger", home), *map(str, chunk)))


def _pack(value: Head | Rows) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(value), 1)
