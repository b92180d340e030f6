"""Encodes and decodes versioned rows, and converts those that earlier releases stored.

A node drops unknown fields when it rewrites a row. A job's row therefore has the lowest schema
version that can represent its options, and only nodes that support that version handle it.
`maxwell.config.job_options` has the version that each option requires.

Rows after version 1 are wrapped in an envelope that names their version. The rows of nodes stay at
version 1, so that every release can see which nodes are up.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from maxwell.cluster.core.job_status import abridge_ending
from maxwell.cluster.core.state_schema import ROW_BYTES_MAX, SCHEMA_VERSION, JobRow, NodeRow
from maxwell.config.job_options import JOB_OPTIONS, SCHEMA_MIN
from maxwell.records.api.abridged_text import BRIEF_BYTES_MAX

_OVERHEAD_BYTES: Final = 1_024
"""Allowance for the envelope and the NATS headers."""


class UnsupportedSchemaError(Exception):
    """A row has a schema version above `SCHEMA_VERSION`."""


class _Envelope(msgspec.Struct, frozen=True):
    schema: int = 1
    row: msgspec.Raw = msgspec.Raw()


_encode: Final = msgspec.json.Encoder().encode
_envelope_decoder: Final = msgspec.json.Decoder(_Envelope)
_node_decoder: Final = msgspec.json.Decoder(NodeRow)
_job_decoder: Final = msgspec.json.Decoder(JobRow)


def required_schema(row: JobRow) -> int:
    """Returns the lowest schema version that can represent a new job or batch."""
    submission: dict[str, Any] = msgspec.json.decode(row.work or "{}")
    process: dict[str, Any] = submission.get("process") or {}
    versions = [option.schema for option in JOB_OPTIONS if option.key in process]
    return max(versions, default=SCHEMA_MIN)


def encode_row(row: NodeRow | JobRow) -> bytes:
    data = _encode(row)
    if len(data) > ROW_BYTES_MAX - _OVERHEAD_BYTES and isinstance(row, JobRow) and row.ending:
        # The exit record repeats the command line, which can be half of the size limit.
        data = _encode(replace(row, ending=abridge_ending(row.ending, BRIEF_BYTES_MAX)))
    return data if row.schema == 1 else _encode(_Envelope(row.schema, msgspec.Raw(data)))


def encode_with_revision(row: NodeRow | JobRow, revision: int) -> bytes:
    """Encodes a copy of a stored row, for an announcement or a notification."""
    return b"%d %b" % (revision, encode_row(row))


def split_revision(data: bytes) -> tuple[int, bytes]:
    """Returns the revision and the encoded row of such a copy, or raises `DecodeError`."""
    digits, _, row = data.partition(b" ")
    return msgspec.json.decode(digits, type=int), row


def decode_node(data: bytes) -> NodeRow:
    """Decodes a node row. Raises the same errors as `decode_job`."""
    return _node_decoder.decode(_unwrap(data))


def decode_job(data: bytes) -> JobRow:
    """Decodes a job row.

    Raises:
        UnsupportedSchemaError: if the row requires a newer release.
        msgspec.DecodeError: if the row is invalid.
    """
    return _converted(_job_decoder.decode(_unwrap(data)))


def decode_bare_job(data: bytes | str) -> JobRow:
    """Decodes a job row without an envelope, such as the template that a batch has stored."""
    return _converted(_job_decoder.decode(data))


def _converted(row: JobRow) -> JobRow:
    """Returns the row of any earlier release in the current form. The next write stores that.

    The defaults of all other fields that were added since version 1 are right for an old row.
    """
    if row.schema >= SCHEMA_MIN:
        return row
    if row.vm is not None and not row.providers:  # Release 0.2.0 had them only for VMs.
        row = replace(row, providers=row.vm.providers)
    return replace(row, schema=SCHEMA_MIN)


def _unwrap(data: bytes) -> bytes:
    envelope = _envelope_decoder.decode(data)
    if envelope.schema > SCHEMA_VERSION:
        raise UnsupportedSchemaError(
            f"schema version {envelope.schema} is newer than {SCHEMA_VERSION}; upgrade this node"
        )
    return bytes(envelope.row) or data
