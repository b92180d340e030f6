"""Bit-exact numpy reference implementation of proof models.

It follows docs/reference/proof-model.md directly and shares no code with the native prover, which
is tested against it. Matrix products use float64 if all sums (accumulators) stay below 2^53, where
it is both fast and exact. Otherwise they use int64. `range_analysis.check` guarantees that neither
overflows.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

from maxwell.errors import ProofError
from maxwell.proofs.model import BATCH_MAX, Add, AvgPool, Conv2d, Dense
from maxwell.proofs.range_analysis import accumulator_bounds, check

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from maxwell.proofs.model import Op, ProofModel, Requant, Table

EXACT_DOUBLE: Final = 1 << 53


def run(model: ProofModel, x: NDArray[np.integer]) -> NDArray[np.int16]:
    """Validates and runs a model.

    Args:
        model: Model to run.
        x: Integers within the model's input range, of shape `(batch, *input_shape)`.

    Returns:
        The output, of shape `(batch, *output_shape)`.

    Raises:
        ProofError: MX1704 if the model could overflow; MX1705 if the input is invalid.
    """
    return trace(model, x)[-1]


def trace(model: ProofModel, x: NDArray[np.integer]) -> list[NDArray[np.int16]]:
    """Like `run`, but returns every tensor, starting with the input."""
    check(model, batch=len(x) if x.ndim else 1)
    tensors = [check_input(model, x)]
    ranges = model.ranges()
    for op, weights in zip(model.ops, model.weights, strict=True):
        bounds = accumulator_bounds(op, ranges, weights)
        exact_in_double = max(bounds) < EXACT_DOUBLE
        acc = accumulate(op, tensors, weights, double=exact_in_double)
        table = model.tables[op.requant.table]
        tensors.append(requantise(acc, op.requant, table, channel_axis(op)))
    return tensors


def check_input(model: ProofModel, x: NDArray[np.integer]) -> NDArray[np.int16]:
    """Validates an input and converts it to int16.

    Raises:
        ProofError: MX1705 for a wrong shape, an oversized batch or an out-of-range value.
    """
    if x.dtype.kind not in "iu":
        raise ProofError(f"invalid input type {x.dtype}: expected integers", code="MX1705")
    if x.ndim != 1 + len(model.input_shape) or x.shape[1:] != model.input_shape:
        sizes = ", ".join(map(str, model.input_shape))
        raise ProofError(f"invalid input shape {x.shape}: expected (batch, {sizes})", code="MX1705")
    if not 1 <= len(x) <= BATCH_MAX:
        raise ProofError(f"invalid batch size {len(x)}: expected 1 to {BATCH_MAX:,}", code="MX1705")
    lo, hi = model.input_range
    if int(x.min()) < lo or int(x.max()) > hi:
        raise ProofError(
            f"input ranges from {int(x.min())} to {int(x.max())}: expected {lo} to {hi}",
            code="MX1705",
        )
    return x.astype(np.int16)


def channel_axis(op: Op) -> int:
    """Returns the output channel axis, counting the batch as axis 0."""
    return 1 if isinstance(op, Conv2d) else -1


def requantise(
    acc: NDArray[np.int64], requant: Requant, table: Table, axis: int = -1
) -> NDArray[np.int16]:
    """Rescales accumulators and maps them through a lookup table to int16 outputs.

    Computes `table[(acc · multiplier + 2^(shift-1)) >> shift]`, which rounds ties towards positive
    infinity.

    `acc` holds exact accumulators with the batch axis first. `axis` is the channel axis, used when
    multipliers are per channel.
    """
    multipliers = np.asarray(requant.multipliers, np.int64)
    if multipliers.size > 1:
        shape = [1] * acc.ndim
        shape[axis] = multipliers.size
        multipliers = multipliers.reshape(shape)
    q = (acc * multipliers + (1 << (requant.shift - 1))) >> requant.shift
    index = q - table.q_lo
    assert int(index.min()) >= 0, "BUG: the static bound does not hold"
    assert int(index.max()) < len(table.values), "BUG: the static bound does not hold"
    return np.asarray(table.values, np.int16)[index]


def accumulate(
    op: Op,
    tensors: Sequence[NDArray[np.int16]],
    weights: NDArray[np.int16] | None,
    *,
    double: bool,
) -> NDArray[np.int64]:
    """Returns an operation's exact integer sums (accumulators), including the bias."""
    x = tensors[op.input]
    if isinstance(op, Dense):
        assert weights is not None
        rows = x.reshape(*x.shape[: 1 + op.row_axes], -1)
        return _product(rows, weights, double=double) + _bias(op.bias, ())
    if isinstance(op, Conv2d):
        assert weights is not None
        columns = patches(x, op)
        matrix = weights.reshape(op.o, -1).T
        acc = _product(columns, matrix, double=double)
        return np.moveaxis(acc, -1, 1) + _bias(op.bias, (1, 1))
    wide = x.astype(np.int64)
    if isinstance(op, Add):
        return op.scales[0] * wide + op.scales[1] * tensors[op.other].astype(np.int64)
    if isinstance(op, AvgPool):
        return _strided(wide, op).sum(axis=(-2, -1), dtype=np.int64)
    return wide


def _product(
    x: NDArray[np.int16], weights: NDArray[np.int16], *, double: bool
) -> NDArray[np.int64]:
    """Multiplies matrices exactly. Set `double` only if every sum stays below 2^53."""
    if double:
        return (x.astype(np.float64) @ weights.astype(np.float64)).astype(np.int64)
    return x.astype(np.int64) @ weights.astype(np.int64)


def _bias(bias: tuple[int, ...], after: tuple[int, ...]) -> NDArray[np.int64]:
    return np.asarray(bias, np.int64).reshape(-1, *after)


def _strided[Element: np.integer](x: NDArray[Element], op: Conv2d | AvgPool) -> NDArray[Element]:
    """Returns all sliding windows of the zero-padded input.

    The shape is `(batch, channels, out_height, out_width, kernel_height, kernel_width)`.
    """
    top, left, bottom, right = op.pads
    wide = np.pad(x, ((0, 0), (0, 0), (top, bottom), (left, right)))
    views = np.lib.stride_tricks.sliding_window_view(wide, op.kernel, axis=(2, 3))
    return views[:, :, :: op.strides[0], :: op.strides[1]]


def patches(x: NDArray[np.int16], op: Conv2d) -> NDArray[np.int16]:
    """Flattens each convolution window of the input into a row (im2col).

    The shape is `(batch, out_height, out_width, channels · kernel_height · kernel_width)`.
    """
    views = np.moveaxis(_strided(x, op), 1, 3)
    return views.reshape(*views.shape[:3], -1)
