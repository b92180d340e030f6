"""Fits messages into the `max_payload` of the connected NATS server.

The limit can change with every reconnect, so it is read for each message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.cluster.core import row_versions
from maxwell.cluster.core.job_status import abridge_ending
from maxwell.cluster.core.state_schema import ROW_BYTES_MAX, JobRow, NodeRow
from maxwell.errors import ConfigError, NodeError
from maxwell.records.api.abridged_text import BRIEF_BYTES_MAX, abridge, abridge_warnings

if TYPE_CHECKING:
    from maxwell.cluster.transport.connection import Client

PAYLOAD_BYTES_MIN: Final = 64 << 10
"""Leaves room for a job's row with its bills and its exit record."""
LIMIT_HINT: Final = "set `max_payload` to 1MB, its default, on every NATS server"
_OVERHEAD_BYTES: Final = 1_024
"""Allowance for framing and headers. The server disconnects a client that exceeds the limit."""
_TEXT_BYTES_MIN: Final = 256


def check_server_limit(payload_bytes_max: int) -> None:
    """Raises MX2030 if a node cannot work within a server's limit."""
    if payload_bytes_max < PAYLOAD_BYTES_MIN:
        raise NodeError(
            f"the NATS server's `max_payload` of {payload_bytes_max:,} bytes is too small; "
            f"a cluster needs at least {PAYLOAD_BYTES_MIN >> 10} KiB",
            code="MX2030",
            hint=LIMIT_HINT,
        )


def data_bytes_max(client: Client) -> int:
    """Returns how much data one message can carry now."""
    return max(client.max_payload - _OVERHEAD_BYTES, client.max_payload // 2)


def check_new_job(row: JobRow, payload_bytes_max: int) -> None:
    """Raises MX1006 unless a job leaves half of a message for its bills and its exit record."""
    if payload_bytes_max >= ROW_BYTES_MAX:
        return  # `SPEC_BYTES_MAX` is the tighter limit.
    submitted = msgspec.json.encode([row.work, row.encrypted_env, row.vm])
    if len(submitted) > payload_bytes_max // 2:
        raise ConfigError(
            f"job {row.name!r}: arguments and environment exceed {payload_bytes_max // 2:,} bytes, "
            "half of the NATS server's `max_payload`",
            code="MX1006",
            hint=f"pass large input with --input FILE, or {LIMIT_HINT}",
        )


def fit_row(row: NodeRow | JobRow, client: Client) -> NodeRow | JobRow:
    """Returns a row that fits in a message, with a job's reports abridged if necessary.

    Raises:
        NodeError: MX1006 if that is not enough, as when the job was accepted under a higher limit.
    """
    bytes_max = data_bytes_max(client)
    if bytes_max >= ROW_BYTES_MAX or len(row_versions.encode_row(row)) <= bytes_max:
        return row
    if isinstance(row, JobRow):
        for text_bytes_max in (BRIEF_BYTES_MAX, _TEXT_BYTES_MIN):
            abridged = replace(
                row,
                ending=abridge_ending(row.ending, text_bytes_max),
                reason=abridge(row.reason, text_bytes_max),
                warnings=abridge_warnings(row.warnings, text_bytes_max),
            )
            if len(row_versions.encode_row(abridged)) <= bytes_max:
                return abridged
    raise NodeError(
        f"the record of {row.name!r} exceeds the NATS server's `max_payload` of "
        f"{client.max_payload:,} bytes",
        code="MX1006",
        hint=LIMIT_HINT,
    )
