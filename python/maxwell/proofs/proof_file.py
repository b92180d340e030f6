"""Encodes proof files and parses untrusted ones. A file is one canonical CBOR map.

`maxwell-proof/1` contains the input; `maxwell-proof/2` contains a commitment to a hidden input.
`maxwell-proof/3` and `/4` prove a transformer's reply and embedding. Non-canonical CBOR and unknown
fields are rejected.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, cast

from maxwell.errors import ProofError
from maxwell.proofs import canonical_cbor
from maxwell.proofs.input_commitment_secret import COMMITMENT_BYTES
from maxwell.util.user_file_io import read_file, write_file

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

FORMAT: Final = "maxwell-proof/1"
HIDDEN_INPUT_FORMAT: Final = "maxwell-proof/2"
"""Format tag for proofs that contain an input commitment instead of the input."""
REPLY_FORMAT: Final = "maxwell-proof/3"
EMBEDDING_FORMAT: Final = "maxwell-proof/4"
TRANSFORMER_FORMATS: Final = (REPLY_FORMAT, EMBEDDING_FORMAT)

FILE_BYTES_MAX: Final = 256 * 1024 * 1024
"""Size limit for a whole proof file."""

_SHORT_MAP_HEADS: Final = range(0xA0, 0xB8)
"""The first byte of a CBOR map with fewer than 24 entries."""
_COMMON: Final = {"header": bytes, "context": bytes, "proof": bytes, "lineage": bytes}
_NETWORK: Final = _COMMON | {"output": bytes, "batch": int}
_TRANSFORMER: Final = _COMMON | {"prompt": bytes, "tokenizer": bytes, "chat_template": bytes}
_FIELD_TYPES: Final[Mapping[str, Mapping[str, type]]] = {
    FORMAT: _NETWORK | {"input": bytes},
    HIDDEN_INPUT_FORMAT: _NETWORK | {"input_commitment": bytes},
    REPLY_FORMAT: _TRANSFORMER | {"reply": bytes, "max_tokens": int},
    EMBEDDING_FORMAT: _TRANSFORMER | {"output": bytes},
}
"""Fields and their types, by format."""

_OPTIONAL: Final = {
    "lineage": "commitment history",
    "tokenizer": "tokenizer",
    "chat_template": "chat template",
}
"""Fields that are left out when they are empty, with their names in error messages."""


def encode(values: Mapping[str, object], file_format: str | None = None) -> bytes:
    """Encodes the fields of a format, which defaults to the one that fits a `Proof`."""
    if file_format is None:
        file_format = HIDDEN_INPUT_FORMAT if values["input_commitment"] else FORMAT
    names = [name for name in _FIELD_TYPES[file_format] if name not in _OPTIONAL or values[name]]
    return _dumps({name: values[name] for name in names}, file_format)


def write(path: Path, data: bytes) -> None:
    """Writes an encoded proof; raises MX1700 if the path is not writable."""
    try:
        write_file(path, data)
    except OSError as error:
        raise ProofError(
            f"failed to write {path}: {error.strerror or error}",
            code="MX1700",
            hint="choose another path with -o",
        ) from error


def read(path: Path) -> dict[str, object]:
    """Reads the fields of an ONNX model's proof file.

    Raises:
        ProofError: MX1706 if the file is malformed or proves a transformer.
    """
    file_format, values = decode(read_bytes(path), path)
    if file_format in TRANSFORMER_FORMATS:
        raise ProofError(
            f"{path} is a transformer proof, expected the proof of an ONNX model",
            code="MX1706",
            hint="load it with `TransformerProof.load`",
        )
    return values


def decode(data: bytes, path: Path | None = None) -> tuple[str, dict[str, object]]:
    """Returns a proof file's format and fields. Validates the encoding, but not the proof.

    Raises:
        ProofError: MX1706 if the file is malformed.
    """
    if len(data) > FILE_BYTES_MAX:
        raise malformed(path, f"larger than {FILE_BYTES_MAX:,} bytes")
    # The first byte of a CBOR map is not ASCII.
    if re.fullmatch(rb"[A-Za-z0-9+/\r\n]{256}", data[:256]):
        hint = "the gateway returns proofs in base64; decode the file with `base64 --decode`"
        raise malformed(path, "expected CBOR, found base64 text", hint)
    # Millions of small items would take a hundred times the file's size in memory.
    if not data or data[0] not in _SHORT_MAP_HEADS:
        raise malformed(path, "expected a CBOR map")
    try:
        values = cast("dict[str, object]", canonical_cbor.loads(data))
    except ValueError as error:
        raise malformed(path, "invalid or truncated CBOR") from error
    file_format = values.pop("format", None)
    known = _FIELD_TYPES.get(file_format) if isinstance(file_format, str) else None
    if not isinstance(file_format, str) or known is None:
        raise malformed(path, f"expected format {' or '.join(_FIELD_TYPES)}")
    kinds = {name: kind for name, kind in known.items() if name not in _OPTIONAL or name in values}
    if values.keys() != kinds.keys():
        raise malformed(path, f"fields do not match format {file_format}")
    for name, kind in kinds.items():
        if type(values[name]) is not kind:
            raise malformed(path, f"{name} is not of type {kind.__name__}")
    if _dumps(values, file_format) != data:
        raise malformed(path, "not in canonical form")
    for name, description in _OPTIONAL.items():
        if values.get(name) == b"":
            raise malformed(path, f"the {description} is empty")
    if file_format not in TRANSFORMER_FORMATS:
        _check_sizes(path, values)
    return file_format, values


def _check_sizes(path: Path | None, values: Mapping[str, object]) -> None:
    batch = cast("int", values["batch"])
    tensors = [cast("bytes", values[name]) for name in ("input", "output") if name in values]
    if batch < 1 or any(not data or len(data) % (2 * batch) for data in tensors):
        raise malformed(path, f"tensor sizes do not match batch size {batch}")
    commitment = cast("bytes", values.get("input_commitment", bytes(COMMITMENT_BYTES)))
    if len(commitment) != COMMITMENT_BYTES:
        raise malformed(
            path, f"input commitment has {len(commitment)} bytes, expected {COMMITMENT_BYTES}"
        )


def read_bytes(path: Path) -> bytes:
    """Reads a proof file; raises MX1706 if it is unreadable or too large."""
    try:
        return read_file(path, FILE_BYTES_MAX)
    except OSError as error:
        raise ProofError(
            f"failed to read {path}: {error.strerror or error}",
            code="MX1706",
            hint="pass a file created by `maxwell prove`",
        ) from error


def _dumps(values: Mapping[str, object], file_format: str) -> bytes:
    return canonical_cbor.dumps({**values, "format": file_format})


def malformed(path: Path | None, reason: str, hint: str | None = None) -> ProofError:
    return ProofError(
        f"invalid proof: {reason}" if path is None else f"invalid proof file {path}: {reason}",
        code="MX1706",
        hint=hint or "request a new proof; the file may be corrupt or tampered with",
    )
