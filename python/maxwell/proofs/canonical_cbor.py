"""The CBOR of proof files, claims and commitments: no tags, text keys and at most two levels."""

from __future__ import annotations

from collections import defaultdict
from typing import NoReturn

from maxwell.proofs.optional_imports import import_optional


def dumps(value: object) -> bytes:
    return import_optional("cbor2").dumps(value, canonical=True)


def loads(data: bytes) -> object:
    """Parses untrusted bytes. The caller checks that they are canonical by encoding them again.

    Some tags, and keys that are not strings, would take the library more than linear time.

    Raises:
        ValueError: they are malformed, or not of this subset.
    """
    cbor2 = import_optional("cbor2")
    every_tag = defaultdict[int, object](lambda: _refuse_tag)
    try:
        return cbor2.loads(
            data, max_depth=2, semantic_decoders=every_tag, strict_hashable_types=True
        )
    except cbor2.CBORDecodeError as error:
        raise ValueError(str(error)) from error


def _refuse_tag(*_: object) -> NoReturn:
    raise ValueError
