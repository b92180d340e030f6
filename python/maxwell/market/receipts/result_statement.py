"""The statement with which a run's node signs its database in every commit, and its digests.

Tasks, results, exits and logs are many, so their changes form a hash chain, the *journal*. The rows
of the `SMALL_TABLES` are few and change often, so the statement has a digest of them all.
"""

from __future__ import annotations

import struct
from hashlib import sha256
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple

import msgspec

from maxwell.market.receipts.cbor import encode
from maxwell.market.receipts.cose import check_sign1, read_sign1
from maxwell.market.receipts.receipt import HASH_BYTES, VERSION, byte_string, text, unsigned
from maxwell.market.receipts.statements import RESULTS, statement_fields

if TYPE_CHECKING:
    from collections.abc import Iterable

STATEMENT_TABLE: Final = "result_statement"
JOURNAL_TABLE: Final = "result_journal"
HISTORY_TABLE: Final = "run_history"
"""Its only row is the run's `history.json`, as of the latest submission."""
LARGE_TABLES: Final = (
    "batch_tasks", "task_results", "provisional_results", "results", "task_charges",
)  # fmt: skip
SMALL_TABLES: Final = (
    "accounts", "adopted", "allowances", "balances", "batch_active", "batch_cursors",
    "batch_records", "batch_results", "batch_totals", "batches", "clock", "conversations",
    "daily_spend", "endowed", "grants", "holdings", "ids", "interrupted_calls", "leases", "life",
    "lives", "model_sets", "offline_floors", "outbox", "processes", "progress", "records",
    "redo_generation", "redo_records", "remote_calls", "reward_jobs", "sponsors", "sums", "usage",
    "usage_billed", "usage_open", HISTORY_TABLE,
)  # fmt: skip
EXITS_TABLE: Final = "ended"
"""Its rows move to the archive of exits, and keep their digests. In the journal, the digests of a
process's logs follow that of its row, once they are complete."""
EXEMPT_TABLES: Final = {
    STATEMENT_TABLE: "it is the signature",
    JOURNAL_TABLE: "the statement has its hash chain",
    "revoked": "it is pruned outside of commits, and only the signed tables make a grant valid",
}
"""Why the statement has no digests of these tables' rows."""
LOGS: Final = "logs"
"""The name under which the journal has the logs of a process whose exit is unchanged."""
DIGEST_BYTES: Final = 20
_READ_BYTES: Final = 1 << 16


class Changes(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """An entry of the journal, as MessagePack. A row with an empty digest was deleted."""

    table: str
    digests: list[tuple[int | str, bytes]]
    cleared: list[str] = []
    """The prefixes of the keys that were deleted before that."""


class ResultStatement(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a node's database after a commit."""

    signed_unix_ns: int
    maxwell: str
    """Version of Maxwell."""
    entries: int = 0
    chain: bytes = bytes(HASH_BYTES)
    """The result of `extend_chain` over all entries of the journal."""
    small_rows: bytes = bytes(HASH_BYTES)
    """See `set_digest`."""
    records_end: bytes = bytes(HASH_BYTES)
    """The hash of the last statement of the node's records."""
    has_late_calls: bool = False
    """Whether the node may extend the call logs of exited processes before its next commit."""

    def encoded(self) -> bytes:
        """Returns the CBOR payload to sign."""
        return encode(
            {
                0: VERSION,
                1: RESULTS,
                2: self.signed_unix_ns,
                3: self.maxwell,
                4: self.entries,
                5: self.chain,
                6: self.small_rows,
                7: self.records_end,
                8: self.has_late_calls,
            }
        )


def read_result_statement(message: bytes, public_key: bytes, *, what: str) -> ResultStatement:
    """Verifies and parses a statement, or raises `BadReceipt`."""
    signed = read_sign1(message, what=what)
    check_sign1(signed, public_key, what=what)
    fields = statement_fields(signed.payload, RESULTS, what)
    return ResultStatement(
        signed_unix_ns=unsigned(fields, 2, what=what),
        maxwell=text(fields, 3, what=what),
        entries=unsigned(fields, 4, what=what),
        chain=byte_string(fields, 5, what=what, size=HASH_BYTES),
        small_rows=byte_string(fields, 6, what=what, size=HASH_BYTES),
        records_end=byte_string(fields, 7, what=what, size=HASH_BYTES),
        has_late_calls=fields.get(8) is True,
    )


def extend_chain(chain: bytes, entry: bytes) -> bytes:
    return sha256(chain + entry).digest()


def row_digest(table: str, key: object, value: bytes) -> bytes:
    """Ignores the whitespace with which a table pads its JSON."""
    return sha256(msgspec.msgpack.encode((table, key, value.strip()))).digest()[:DIGEST_BYTES]


def set_digest(row_digests: Iterable[bytes]) -> bytes:
    return sha256(b"".join(sorted(row_digests))).digest()


class LogDigest(NamedTuple):
    """Identifies a log. Its size tells a log that was cut short from one that was changed."""

    digest: bytes
    size_bytes: int


NO_LOG: Final = LogDigest(sha256().digest()[:DIGEST_BYTES], 0)
_LOG_DIGEST: Final = struct.Struct(f">{DIGEST_BYTES}sI")
_NO_LOGS: Final = 3 * _LOG_DIGEST.pack(*NO_LOG)


class LogDigests(NamedTuple):
    """The `log_digest` of each log of a process."""

    output: LogDigest
    transcript: LogDigest
    calls: LogDigest
    is_flushed: bool = True
    """If not, only `output` is stored, and a power failure may lose that log or cut it short."""

    @property
    def logs(self) -> tuple[LogDigest, LogDigest, LogDigest]:
        return self.output, self.transcript, self.calls

    def encoded(self) -> bytes:
        """Returns the digest for the journal."""
        logs = self.logs if self.is_flushed else [self.output]
        return b"".join(_LOG_DIGEST.pack(*log) for log in logs)

    @classmethod
    def decode(cls, data: bytes) -> LogDigests:
        whole = data[: len(_NO_LOGS)] + _NO_LOGS[len(data) :]
        output, transcript, calls = (LogDigest(*one) for one in _LOG_DIGEST.iter_unpack(whole))
        return cls(output, transcript, calls, is_flushed=len(data) > _LOG_DIGEST.size)


def log_digest(segments: Iterable[BinaryIO], bytes_max: int = 1 << 31) -> LogDigest:
    """Hashes the beginning of a log, and closes its segments."""
    hashes, left = sha256(), bytes_max
    for segment in segments:
        digest, size = sha256(), 0
        with segment:
            while data := segment.read(min(_READ_BYTES, left - size)):
                digest.update(data)
                size += len(data)
        left -= size
        if size:
            hashes.update(digest.digest())
    return LogDigest(hashes.digest()[:DIGEST_BYTES], bytes_max - left)
