"""Tier T1 verification: checks matrix products against secret random vectors.

Freivalds' algorithm (1979) checks A = X·W by comparing A·r with X·(W·r) for a random r. The auditor
precomputes W·r, so a check takes one pass over X and A instead of a matrix multiplication (as in
Slalom, Tramèr and Boneh 2019). The audited process must not know r. A failed check leaks
information about r, so the secret must then be replaced.

The comparison runs natively without the GIL, modulo p = 2^64 − 2^32 + 1. An incorrect row passes
with probability at most 2^-63.9. This module handles shapes, windows and requantisation.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING

import numpy as np

from maxwell.errors import ProofError
from maxwell.proofs import native_backend, semantics
from maxwell.proofs.model import NAMES, Conv2d, Dense, ProofModel
from maxwell.proofs.range_analysis import accumulator_bounds, check

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from numpy.typing import NDArray

    from maxwell._native import SecretVector
    from maxwell.proofs.model import Op


class SecretVectors:
    """An auditor's secret vectors for one model. Never reveal them to the audited process.

    Args:
        model: Model to audit.
        entropy: Source of random bytes, 32 per matrix product. Override it only for reproducible
            tests.

    Raises:
        ProofError: The model fails `range_analysis.check`.
    """

    def __init__(
        self, model: ProofModel, *, entropy: Callable[[int], bytes] = secrets.token_bytes
    ) -> None:
        check(model)
        self._model = model
        self._spent = False
        self._bounds: list[NDArray[np.int64]] = []
        self._secrets: list[SecretVector | None] = []
        ranges = model.ranges()
        for op, weights in zip(model.ops, model.weights, strict=True):
            bounds = accumulator_bounds(op, ranges, weights)
            self._bounds.append(np.asarray(bounds, np.int64))
            if weights is None:
                self._secrets.append(None)
                continue
            assert isinstance(op, Dense | Conv2d)
            matrix = weights if isinstance(op, Dense) else weights.reshape(len(weights), -1).T
            self._secrets.append(native_backend.secret_vector(matrix, op.bias, entropy(32)))

    def audit(self, x: NDArray[np.integer], sums: Sequence[NDArray[np.int64]]) -> NDArray[np.int16]:
        """Verifies an inference and returns its output, without multiplying by the weights.

        Args:
            x: Quantised input of shape `(batch, *input_shape)`.
            sums: The integer sums (accumulators) that the process computed for each `dense` and
                `conv2d` operation, in order. They include the bias and have the operation's output
                shape.

        Returns:
            The output derived from the accumulators, of shape `(batch, *output_shape)`.

        Raises:
            ProofError: MX1705 if the input is invalid; MX1706 if the accumulators are wrong or an
                earlier failure invalidated the secret.
        """
        if self._spent:
            raise ProofError(
                "secret vectors cannot be reused after a failed audit",
                code="MX1706",
                hint="create new secret vectors before auditing again",
            )
        tensors = [semantics.check_input(self._model, x)]
        submitted = list(sums)
        if len(submitted) != sum(1 for w in self._model.weights if w is not None):
            raise ProofError(
                f"wrong number of accumulator tensors: got {len(submitted)}, expected one per "
                "layer with weights",
                code="MX1706",
            )
        for index, op in enumerate(self._model.ops):
            secret = self._secrets[index]
            if secret is not None:
                acc = submitted.pop(0)
                self._check(index, op, secret, tensors, acc)
            else:
                acc = semantics.accumulate(op, tensors, None, double=False)
            table = self._model.tables[op.requant.table]
            axis = semantics.channel_axis(op)
            tensors.append(semantics.requantise(acc, op.requant, table, axis))
        return tensors[-1]

    def _check(
        self,
        index: int,
        op: Op,
        secret: SecretVector,
        tensors: Sequence[NDArray[np.int16]],
        acc: NDArray[np.int64],
    ) -> None:
        """Checks one operation's sums, and invalidates the secret vectors if a sum is wrong."""
        x = tensors[op.input]
        shape = (len(x), *self._model.shapes()[index + 1])
        if acc.dtype != np.int64 or acc.shape != shape:
            raise ProofError(
                f"invalid accumulators: expected int64 {shape}, got {acc.dtype} {acc.shape}",
                code="MX1706",
            )
        rows, columns = x, acc
        if isinstance(op, Conv2d):
            rows, columns = semantics.patches(x, op), np.moveaxis(acc, 1, -1)
        bounds = self._bounds[index]
        # Compare against both bounds, because abs(-2^63) overflows int64.
        in_range = bool(((columns <= bounds) & (columns >= -bounds)).all())
        sums = np.ascontiguousarray(columns, "<i8").tobytes()
        if not in_range or not secret.holds(native_backend.to_bytes(rows), sums):
            self._spent = True
            raise ProofError(
                f"operation {index} ({NAMES[type(op)]}): accumulators do not match the matrix "
                "product",
                code="MX1706",
                hint="create new secret vectors before auditing again",
            )


def sums_of(model: ProofModel, x: NDArray[np.integer]) -> list[NDArray[np.int64]]:
    """Computes the `dense` and `conv2d` sums (accumulators) that an honest process submits."""
    tensors = semantics.trace(model, x)
    return [
        semantics.accumulate(op, tensors[: index + 1], weights, double=False)
        for index, (op, weights) in enumerate(zip(model.ops, model.weights, strict=True))
        if weights is not None
    ]
