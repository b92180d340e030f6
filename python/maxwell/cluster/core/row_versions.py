"""Encodes and decodes versioned rows, so that nodes of different releases can share a cluster.

A node drops unknown fields when it rewrites a row. Each job therefore gets the lowest schema
version that can represent it at submission, and only nodes that support that version handle it.
Rows after version 1 are wrapped in an envelope that names their version.
`maxwell.config.job_options` has the version that each job option requires.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from maxwell.api.abridged_text import BRIEF_BYTES_MAX
from maxwell.cluster.core.job_status import abridge_ending
from maxwell.cluster.core.state_schema import (
    QUEUE_SCHEMA,
    ROW_BYTES_MAX,
    SCHEMA_VERSION,
    JobRow,
    NodeRow,
)
from maxwell.config.job_options import JOB_OPTIONS
from maxwell.gateway.shared.providers import SERVERS_VARIABLE

_OVERHEAD_BYTES: Final = 1_024
"""Allowance for the envelope and the NATS headers."""
SUBMISSION_SCHEMA: Final = 7
"""The first schema with carried paths, named servers, wildcard hosts and `on_loop = "refuse"`."""


class UnsupportedSchemaError(Exception):
    """A row has a schema version above `SCHEMA_VERSION`."""


class _Envelope(msgspec.Struct, frozen=True):
    schema: int = 1
    row: msgspec.Raw = msgspec.Raw()


_encode: Final = msgspec.json.Encoder().encode
_envelope_decoder: Final = msgspec.json.Decoder(_Envelope)
_node_decoder: Final = msgspec.json.Decoder(NodeRow)
_job_decoder: Final = msgspec.json.Decoder(JobRow)


def with_required_schema(row: JobRow, minimum: int = QUEUE_SCHEMA) -> JobRow:
    """Returns a new job's row with the lowest schema version that can represent it."""
    submission: dict[str, Any] = msgspec.json.decode(row.work or "{}")
    process: dict[str, Any] = submission.get("process") or {}
    versions = [option.schema for option in JOB_OPTIONS if option.key in process]
    if (
        "carried" in submission
        # An older node would give the job a named server's key, and not count its calls.
        or SERVERS_VARIABLE in (process.get("env") or ())
        or "*" in str(process.get("allow_hosts"))
        or process.get("on_loop") == "refuse"
    ):
        versions.append(SUBMISSION_SCHEMA)
    versions += [row.schema] if row.encrypted_env else []
    return replace(row, schema=max(minimum, QUEUE_SCHEMA, *versions))


def encode_row(row: NodeRow | JobRow) -> bytes:
    """Encodes a row for the cluster store."""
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
    return _job_decoder.decode(_unwrap(data))


def _unwrap(data: bytes) -> bytes:
    envelope = _envelope_decoder.decode(data)
    if envelope.schema > SCHEMA_VERSION:
        raise UnsupportedSchemaError(
            f"schema version {envelope.schema} is newer than {SCHEMA_VERSION}; upgrade this node"
        )
    return bytes(envelope.row) or data
