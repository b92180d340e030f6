"""Encodes proof files and parses untrusted ones. A file is one canonical CBOR map.

`maxwell-proof/1` contains the input; `maxwell-proof/2` contains a commitment to a hidden input.
Non-canonical encodings and unknown fields are rejected, so each proof has exactly one encoding.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from maxwell.errors import ProofError
from maxwell.proofs.input_commitment_secret import COMMITMENT_BYTES
from maxwell.proofs.optional_imports import import_optional
from maxwell.util.user_file_io import read_file

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

FORMAT: Final = "maxwell-proof/1"
HIDDEN_INPUT_FORMAT: Final = "maxwell-proof/2"
"""Format tag for proofs that contain an input commitment instead of the input."""

FILE_BYTES_MAX: Final = 256 * 1024 * 1024
"""Size limit for a whole proof file. The largest documented one is under 2 MiB."""

_COMMON: Final = {
    "header": bytes,
    "output": bytes,
    "batch": int,
    "context": bytes,
    "proof": bytes,
    "lineage": bytes,
}
_FIELD_TYPES: Final[Mapping[str, Mapping[str, type]]] = {
    FORMAT: _COMMON | {"input": bytes},
    HIDDEN_INPUT_FORMAT: _COMMON | {"input_commitment": bytes},
}
"""Fields and their types, by format; `lineage` is left out when it is empty."""


def encode(values: Mapping[str, object]) -> bytes:
    """Encodes the serialisable fields of a `Proof`, omitting empty optional fields."""
    file_format = HIDDEN_INPUT_FORMAT if values["input_commitment"] else FORMAT
    fields = {name: values[name] for name in _FIELD_TYPES[file_format]}
    if not fields["lineage"]:
        del fields["lineage"]
    return _dumps(fields, file_format)


def read(path: Path) -> dict[str, object]:
    """Reads a proof file and validates its types, sizes and encoding, but not the proof.

    Raises:
        ProofError: MX1706 if the file is malformed.
    """
    data = _read_bytes(path)
    try:
        decoded: object = import_optional("cbor2").loads(data)
    except ProofError:
        raise
    # The decoder raises many exception types; report all as invalid input, not internal errors.
    except Exception as error:
        raise malformed(path, "invalid or truncated CBOR") from error
    if not isinstance(decoded, dict):
        raise malformed(path, "expected a CBOR map")
    values = cast("dict[str, object]", decoded)
    file_format = values.pop("format", None)
    known = _FIELD_TYPES.get(file_format) if isinstance(file_format, str) else None
    if not isinstance(file_format, str) or known is None:
        raise malformed(path, f"expected format {FORMAT} or {HIDDEN_INPUT_FORMAT}")
    kinds = {n: kind for n, kind in known.items() if n != "lineage" or "lineage" in values}
    if values.keys() != kinds.keys():
        raise malformed(path, f"fields do not match format {file_format}")
    for name, kind in kinds.items():
        if type(values[name]) is not kind:
            raise malformed(path, f"{name} is not of type {kind.__name__}")
    if _dumps(values, file_format) != data:
        raise malformed(path, "not in canonical form")
    if values.get("lineage") == b"":
        raise malformed(path, "the commitment history is empty")
    _check_sizes(path, values)
    return values


def _check_sizes(path: Path, values: Mapping[str, object]) -> None:
    batch = cast("int", values["batch"])
    tensors = [cast("bytes", values[name]) for name in ("input", "output") if name in values]
    if batch < 1 or any(not data or len(data) % (2 * batch) for data in tensors):
        raise malformed(path, f"tensor sizes do not match batch size {batch}")
    commitment = cast("bytes", values.get("input_commitment", bytes(COMMITMENT_BYTES)))
    if len(commitment) != COMMITMENT_BYTES:
        raise malformed(
            path, f"input commitment has {len(commitment)} bytes, expected {COMMITMENT_BYTES}"
        )


def _read_bytes(path: Path) -> bytes:
    try:
        return read_file(path, FILE_BYTES_MAX)
    except OSError as error:
        raise ProofError(
            f"failed to read {path}: {error.strerror or error}",
            code="MX1706",
            hint="pass a file created by `maxwell prove`",
        ) from error


def _dumps(values: Mapping[str, object], file_format: str) -> bytes:
    data = import_optional("cbor2").dumps({**values, "format": file_format}, canonical=True)
    assert isinstance(data, bytes)
    return data


def malformed(path: Path, reason: str) -> ProofError:
    """Builds the error for a malformed proof file."""
    return ProofError(
        f"invalid proof file {path}: {reason}",
        code="MX1706",
        hint="request a new proof; the file may be corrupt or tampered with",
    )
