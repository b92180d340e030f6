"""The CBOR of proof files, claims and commitments, which has no tags, and only strings as keys."""

from __future__ import annotations

from collections import defaultdict
from typing import NoReturn

from maxwell.proofs.optional_imports import import_optional


def dumps(value: object) -> bytes:
    return import_optional("cbor2").dumps(value, canonical=True)


def loads(data: bytes, *, levels: int = 1) -> object:
    """Parses untrusted bytes. The caller checks that they are canonical by encoding them again.

    Containers may have that many `levels`. Some tags, and keys that are not strings, would take the
    library more than linear time.

    Raises:
        ValueError: they are malformed, or not of this subset.
    """
    cbor2 = import_optional("cbor2")
    every_tag = defaultdict[int, object](lambda: _refuse_tag)
    try:
        return cbor2.loads(
            data, max_depth=levels, semantic_decoders=every_tag, strict_hashable_types=True
        )
    except cbor2.CBORDecodeError as error:
        raise ValueError(str(error)) from error


def _refuse_tag(*_: object) -> NoReturn:
    raise ValueError
