"""Wraps the native prover. `transformers.native_backend` wraps its transformer API.

Values cross the boundary as bytes and integers: the model as JSON, weights as int16, and inputs and
outputs as little-endian int16 with the batch axis first. Native failures, which have a kind and a
message, are translated into Maxwell error codes. An *opening* is one of the limited uses of a
hiding commitment. A *link* proves that a new commitment holds the same weights as an old one.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, Self

import maxwell._native as native
from maxwell.errors import InternalError, ProofError

if TYPE_CHECKING:
    from collections.abc import Generator

    import numpy as np
    from numpy.typing import NDArray

    from maxwell._native import ProofModel as Registered
    from maxwell._native import SecretVector
    from maxwell.proofs.model import ProofModel

CODES: Final = {
    "invalid_model": "MX1703",
    "invalid_data": "MX1705",
    "rejected": "MX1706",
    "budget_spent": "MX1716",
    "overflow": "MX1749",
}


HINTS: Final = {
    "MX1706": "do not trust the output; request a new proof",
    "MX1716": "register the model again with --zk; its commitment has no openings left for a "
    "refresh",
    "MX1749": "try a different prompt; this model cannot compute this input in its integer ranges",
}


class Prover(Protocol):
    """A native model of either format, with its weight commitment."""

    @property
    def header(self) -> bytes:
        """The public header of the commitment."""
        ...

    def link(self, newer: Self) -> bytes:
        """Proves that `newer` commits to the same weights."""
        ...


class HiddenProof(NamedTuple):
    """The native prover's result for a proof that hides its input."""

    proof: bytes
    output: bytes
    commitment: bytes
    """32-byte commitment to the input."""
    seed: bytes
    """Secret seed used to create the input commitment."""


@contextmanager
def native_errors() -> Generator[None]:
    try:
        yield
    except native.ProofFailure as error:
        kind, message = (*error.args, "", "")[:2]
        code = CODES.get(str(kind))
        if code is None:
            raise InternalError(str(message) or str(error)) from error
        raise ProofError(str(message), code=code, hint=HINTS.get(code)) from error


@contextmanager
def _untrusted_input() -> Generator[None]:
    """Like `native_errors`, but reports a malformed model or data as a rejection (MX1706)."""
    with native_errors():
        try:
            yield
        except native.ProofFailure as error:
            if error.args[:1] in {("invalid_model",), ("invalid_data",)}:
                raise ProofError(str(error.args[-1]), code="MX1706") from error
            raise


def register(
    model: ProofModel,
    *,
    seed: bytes | None = None,
    openings: int = 0,
    opened: int = 0,
    security: int = 100,
) -> Registered:
    """Commits to a model's weights. Runs once per model; takes a few ms per 10,000 weights.

    Args:
        seed: 32 fresh secret bytes for a hiding commitment, or None.
        openings: How many proofs and refreshes a commitment to secret weights allows.
        opened: Number of those uses already spent with this seed.
        security: Security level, 100 or 128 bits.

    Raises:
        ProofError: MX1703 if the model is invalid.
    """
    with native_errors():
        return native.ProofModel(
            model.to_json(),
            model.weight_bytes(),
            seed=seed,
            openings=openings,
            opened=opened,
            security=security,
        )


def run(
    model: Registered, x: NDArray[np.int16], output_shape: tuple[int, ...]
) -> NDArray[np.int16]:
    """Runs a model on an integer input of shape `(batch, *input_shape)`, without a proof.

    Raises:
        ProofError: MX1705 if the input is invalid.
    """
    with native_errors():
        y = model.run(to_bytes(x), batch=len(x))
    return _from_bytes(y).reshape(len(x), *output_shape)


def link[ProverT: Prover](old: ProverT, new: ProverT) -> bytes:
    """Proves that two commitments hold the same weights, spending one allowed use of each.

    Raises:
        ProofError: MX1716 if either commitment has no openings left.
    """
    with native_errors():
        return old.link(new)


def verify_link(old: bytes, new: bytes, proof: bytes) -> None:
    """Verifies that two headers commit to the same weights.

    Raises:
        ProofError: MX1706 if the link proof is invalid.
    """
    try:
        native.proof_verify_link(old, new, proof)
    except native.ProofFailure as error:
        raise ProofError(str(error.args[-1]), code="MX1706") from error


def prove(
    model: Registered, x: NDArray[np.int16], output_shape: tuple[int, ...], context: bytes
) -> tuple[NDArray[np.int16], bytes]:
    """Runs a model on an integer input and proves the result.

    For a model with secret weights, call `Openings.spend` first to record the commitment's use.

    Args:
        model: Result of `register`.
        x: Input of shape `(batch, *input_shape)`.
        output_shape: The model's output shape, without the batch axis.
        context: Bytes to bind the proof to, such as a claim digest.

    Returns:
        The output, of shape `(batch, *output_shape)`, and the proof.

    Raises:
        ProofError: MX1705 if the input is invalid; MX1716 if no openings are left.
    """
    with native_errors():
        proof, y = model.prove(to_bytes(x), context=context, batch=len(x))
    return _from_bytes(y).reshape(len(x), *output_shape), proof


def verify(header: bytes, *, x: bytes, y: bytes, batch: int, context: bytes, proof: bytes) -> None:
    """Verifies a proof against a model header, input, output and context.

    Raises:
        ProofError: MX1706 if the proof is invalid, or the header, input or output is malformed.
    """
    with _untrusted_input():
        native.proof_verify(header, proof, input=x, output=y, context=context, batch=batch)


def prove_hidden_input(model: Registered, x: NDArray[np.int16], context: bytes) -> HiddenProof:
    """Like `prove`, but hides the input behind a commitment. The model must hide its weights.

    Raises:
        ProofError: Any error from `prove`, or MX1705 for a non-hiding model.
    """
    with native_errors():
        result = native.proof_prove_hidden_input(model, to_bytes(x), context=context, batch=len(x))
    return HiddenProof(*result)


def verify_hidden_input(
    header: bytes, *, commitment: bytes, y: bytes, batch: int, context: bytes, proof: bytes
) -> None:
    """Verifies a proof whose input is hidden behind a commitment.

    Raises:
        ProofError: MX1706 if the proof is invalid, the header, commitment or output is malformed,
            or the model is non-hiding.
    """
    with _untrusted_input():
        native.proof_verify_hidden_input(
            header, proof, commitment=commitment, output=y, context=context, batch=batch
        )


def commit_input(header: bytes, x: bytes, *, batch: int, seed: bytes) -> bytes:
    """Recomputes the input commitment of a hidden-input proof from the input and seed.

    Raises:
        ProofError: MX1706 if the header, input or seed is malformed, or the model is non-hiding.
    """
    with _untrusted_input():
        return native.proof_commit_input(header, x, seed=seed, batch=batch)


def digest(header: bytes) -> bytes:
    """Returns the digest of the model that a header describes.

    Raises:
        ProofError: MX1706 if the header is malformed.
    """
    try:
        return native.proof_digest(header)
    except native.ProofFailure as error:
        raise ProofError(str(error.args[-1]), code="MX1706") from error


def secret_vector(matrix: NDArray[np.int16], bias: tuple[int, ...], seed: bytes) -> SecretVector:
    """Precomputes a randomised (Freivalds) check of `x · matrix + bias` from a secret seed.

    The seed is 32 bytes long.
    """
    import numpy as np

    sums = np.asarray(bias, "<i8").tobytes()
    return native.SecretVector(to_bytes(matrix), sums, seed)


def to_bytes(ints: NDArray[np.int16]) -> bytes:
    """Encodes a tensor as contiguous little-endian int16."""
    import numpy as np

    return np.ascontiguousarray(ints, "<i2").tobytes()


def _from_bytes(data: bytes) -> NDArray[np.int16]:
    import numpy as np

    return np.frombuffer(data, "<i2")
