"""The secret needed to show which input a proof's commitment hides, and its file format.

A hidden-input proof contains a salted commitment instead of the input. With the input and this
secret, a user can later show that the commitment is to exactly that input. Without the secret, even
a correct guess cannot be confirmed. Each secret is used for only one proof.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Final, cast

from maxwell.errors import ProofError
from maxwell.proofs import canonical_cbor
from maxwell.util.user_file_io import read_file, write_file

FORMAT: Final = "maxwell-input-opening/1"
COMMITMENT_BYTES: Final = 32
SEED_BYTES: Final = 32
FILE_BYTES_MAX: Final = 1_024
"""Maximum file size accepted by the parser. A typical file is about 170 bytes."""


@dataclass(frozen=True, kw_only=True)
class InputOpening:
    """The secret needed to check an input against a hidden-input proof.

    Attributes:
        commitment: The 32-byte input commitment in the proof.
        batch: Number of committed inputs.
        seed: The 32 secret bytes used to create the commitment.
    """

    commitment: bytes
    batch: int
    seed: bytes = field(repr=False)

    def save(self, path: str | Path) -> None:
        """Writes the input commitment's secret to a file with owner-only permissions.

        Raises:
            ProofError: MX1700 if the file cannot be written.
        """
        try:
            write_file(Path(path), self.encode(), secret=True)
        except OSError as error:
            raise ProofError(
                f"failed to write {path}: {error.strerror or error}",
                code="MX1700",
                hint="choose another path with --opening",
            ) from error

    @classmethod
    def load(cls, path: str | Path) -> InputOpening:
        """Reads an input commitment's secret from an untrusted file.

        Raises:
            ProofError: MX1706 if the file is unreadable or malformed.
        """
        try:
            data = read_file(Path(path), FILE_BYTES_MAX)
        except OSError as error:
            raise ProofError(
                f"failed to read {path}: {error.strerror or error}",
                code="MX1706",
                hint="pass the opening file that `maxwell prove --hide-input` wrote next to the "
                "proof",
            ) from error
        opening = _decode(data)
        if opening is None:
            raise ProofError(
                f"{path} is not a valid input opening file",
                code="MX1706",
                hint="pass the opening file that `maxwell prove --hide-input` wrote next to the "
                "proof",
            )
        return opening

    def encode(self) -> bytes:
        """Returns the canonical encoding, which contains the seed and must be kept secret."""
        values = {item.name: getattr(self, item.name) for item in fields(self)}
        return canonical_cbor.dumps(values | {"format": FORMAT})


def _decode(data: bytes) -> InputOpening | None:
    """Parses an input commitment's secret from canonical CBOR; returns None if invalid."""
    if len(data) > FILE_BYTES_MAX:
        return None
    try:
        decoded = canonical_cbor.loads(data)
    except ValueError:
        return None
    if not isinstance(decoded, dict):
        return None
    match cast("dict[str, object]", decoded):
        case {
            "commitment": bytes(commitment),
            "batch": int(batch),
            "seed": bytes(seed),
            "format": str(),
        } if (len(commitment), len(seed)) == (COMMITMENT_BYTES, SEED_BYTES) and type(batch) is int:
            opening = InputOpening(commitment=commitment, batch=batch, seed=seed)
        case _:
            return None
    # Re-encoding detects unknown fields, a wrong format tag and non-canonical encodings.
    return opening if batch > 0 and opening.encode() == data else None
