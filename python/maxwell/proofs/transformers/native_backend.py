"""Wraps the transformer API of `maxwell._native` and translates its failures."""

from __future__ import annotations

from contextlib import contextmanager
from math import prod
from typing import TYPE_CHECKING, NamedTuple

import maxwell._native as native
from maxwell.errors import ProofError
from maxwell.proofs.native_backend import HINTS, native_errors
from maxwell.proofs.openings import opened_before
from maxwell.proofs.transformers.manifest import Architecture, Manifest

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.proofs.weight_commitment_state import HidingCommitment


class Header(NamedTuple):
    """The decoded public header of a transformer's commitment."""

    architecture_json: str
    architecture: Architecture
    manifest: Manifest
    security: int
    openings: int
    """Uses that the commitment allows, or 0 if it does not hide the weights."""


@contextmanager
def verification_errors() -> Generator[None]:
    """Reports every failure caused by an untrusted proof as a rejection (MX1706)."""
    try:
        with native_errors():
            yield
    except ProofError as error:
        raise ProofError(error.message, code="MX1706", hint=HINTS["MX1706"]) from error


def parse_header(header: bytes) -> Header:
    """Decodes an untrusted header; raises MX1706 if it is malformed."""
    with verification_errors():
        text, security, openings = native.transformer_header(header)
        architecture = Architecture.parse(text)
        return Header(text, architecture, Manifest.parse(architecture.manifest), security, openings)


def commit(
    engine: native.TransformerEngine,
    hidden: HidingCommitment | None,
    security: int,
    cached: bytes | None = None,
) -> native.TransformerProver:
    """Commits to the weights, or checks them against a `cached` commitment, which is faster."""
    with native_errors():
        if hidden is None:
            return native.TransformerProver(engine, security=security, commitment=cached)
        return native.TransformerProver(
            engine,
            seed=hidden.seed,
            openings=hidden.openings.total,
            opened=opened_before(hidden.openings),
            security=security,
            commitment=cached,
        )


def weight_sizes(architecture_json: str) -> tuple[int, int]:
    """Returns the number of parameters and the size of the weight file in bytes."""
    with native_errors():
        layout = native.transformer_layout(architecture_json)
    tensors = [(prod(shape), 2 if dtype.endswith(("2", "16")) else 8) for _, shape, dtype in layout]
    return sum(count for count, _ in tensors), sum(count * size for count, size in tensors)
