"""Audit checkpoints: signed statements saved to detect later changes to a node's records.

Each statement includes the hash of the previous statement, so it depends on all earlier history. An
auditor who saves a statement can later detect that records were rewritten or truncated. Two
conflicting statements prove the change to a third party, because the node signed both.
"""

from __future__ import annotations

import base64
from hashlib import sha256
from typing import Final, NamedTuple

from maxwell.errors import ConfigError

PREFIX: Final = "maxwell-checkpoint"


class Checkpoint(NamedTuple):
    """A signed position in a node's audit log."""

    segment: int
    statement: bytes
    """The complete encoding of the latest signed statement."""

    def __str__(self) -> str:
        """Returns the single-line format parsed by `read_checkpoint`."""
        return f"{PREFIX}:{self.segment}:{base64.urlsafe_b64encode(self.statement).decode()}"

    @property
    def hash(self) -> bytes:
        """The statement's SHA-256, which the next statement links to."""
        return sha256(self.statement).digest()


def read_checkpoint(text: str) -> Checkpoint:
    """Parses a checkpoint without verifying its signature, which the audit does.

    Raises:
        ConfigError: MX1002 if the text is malformed.
    """
    prefix, _, rest = text.strip().partition(":")
    number, _, statement = rest.partition(":")
    try:
        if prefix != PREFIX or not number.isdecimal():
            raise ValueError(text)
        return Checkpoint(int(number), base64.b64decode(statement, b"-_", validate=True))
    except ValueError as error:
        raise ConfigError(
            f"invalid checkpoint {text[:40]!r}",
            code="MX1002",
            hint="create a checkpoint with `maxwell audit DIR --checkpoint FILE`",
        ) from error
