"""Converts a calibrated `Flow` to a proof model with integer weights and lookup tables.

Each scale ratio becomes a multiplier and a shift. Each chain of elementwise functions becomes a
table covering every requantised value q within the static bound. Operations that only clamp to the
same range share one table.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from fractions import Fraction
from math import prod
from typing import TYPE_CHECKING, Final

import numpy as np

from maxwell.errors import ProofError
from maxwell.proofs.ir import (
    AddPart,
    ConvPart,
    DensePart,
    Flow,
    IdentityPart,
    PoolPart,
    Step,
    Weights,
    node_error,
)
from maxwell.proofs.model import (
    BIAS_MAX,
    SCALE_MAX,
    SHIFTS,
    TABLE_LEN_MAX,
    VALUE_MAX,
    VALUE_MIN,
    Add,
    AvgPool,
    Conv2d,
    Dense,
    Lookup,
    Op,
    ProofModel,
    Requant,
    Table,
)
from maxwell.proofs.quantise import (
    GRID_MAX,
    GRID_MIN,
    MULTIPLIER_BITS,
    FakeQuantise,
    leading_scale,
    multipliers,
    table_values,
)
from maxwell.proofs.range_analysis import accumulator_bounds, requant_bound
from maxwell.proofs.requantisation_multipliers import fit

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from maxwell.proofs.model import Pair
    from maxwell.proofs.quantisation_calibration import Options
    from maxwell.proofs.quantise import ElementwiseFn

UNSET: Final = Requant((1,), 8, 0)

FINE_BITS: Final = 24
"""Multiplier precision (that of float32) when there are no ONNX rounding thresholds to match."""

POOL_TABLE_MAX: Final = 8_192
"""Table length limit for exact pooling and addition. Proving one costs a few ms per model."""


@dataclass(frozen=True, slots=True)
class Lowered:
    """A proof model with per-operation metadata."""

    model: ProofModel
    operations: tuple[str, ...]
    """Source ONNX node of each operation."""
    inexact_steps: tuple[int | None, ...]
    """Per-operation count of rounding thresholds that differ from ONNX's integer operator. 0 means
    bit-exact. None means not compared (calibrated scales, or an addition of unrelated scales).
    """


@dataclass(slots=True)
class _TableBuilder:
    """Builds lookup tables. Operations that clamp to the same range share one growing table."""

    q: list[Pair] = field(default_factory=list["Pair"])
    values: list[NDArray[np.int16] | None] = field(default_factory=list["NDArray[np.int16] | None"])
    clamps: dict[Pair, int] = field(default_factory=dict["Pair", int])
    spans: list[Pair] = field(default_factory=list["Pair"])

    def get_or_add(self, fns: Sequence[ElementwiseFn], step: float, reach: Pair, where: str) -> int:
        """Returns the index of a lookup table for the function chain `fns`, adding it if needed.

        The table maps each integer q in the inclusive range `reach` to the result for `q · step`.
        """
        last = fns[-1]
        assert isinstance(last, FakeQuantise)
        lo, hi = last.grid.range
        reach = min(reach[0], 0), max(reach[1], 0)
        if reach[1] - reach[0] >= TABLE_LEN_MAX:
            raise node_error(
                where,
                f"rescaled values can reach {reach[0]:,} to {reach[1]:,}, but a lookup table holds "
                f"at most {TABLE_LEN_MAX:,} values",
                "use int8 activations, or a larger output scale",
                code="MX1704",
            )
        q = np.arange(reach[0], reach[1] + 1, dtype=np.int64)
        values = table_values(fns, step, q)
        # Evaluate extreme inputs to find the values at which the chain saturates.
        ends = table_values(fns, step, np.asarray([-(1 << 20), 1 << 20], np.int64))
        low, high = max(lo, int(ends[0])), min(hi, int(ends[1]))
        if low <= high and np.array_equal(values, np.clip(q, low, high)):
            return self._clamp((low, high), reach, where)
        for index, (have, known) in enumerate(zip(self.q, self.values, strict=True)):
            if have == reach and known is not None and np.array_equal(known, values):
                return index
        self.q.append(reach)
        self.values.append(values)
        self.spans.append((int(values.min()), int(values.max())))
        return len(self.q) - 1

    def _clamp(self, span: Pair, reach: Pair, where: str) -> int:
        """Returns the shared table that clamps to `span`, extending it to cover `reach`."""
        number = self.clamps.setdefault(span, len(self.q))
        if number == len(self.q):
            self.q.append(span)
            self.values.append(None)
            self.spans.append(span)
        # Covering the whole span keeps the range of its values the same as the table grows.
        have = self.q[number]
        self.q[number] = min(have[0], reach[0]), max(have[1], reach[1])
        if self.q[number][1] - self.q[number][0] >= TABLE_LEN_MAX:
            raise node_error(
                where,
                f"rescaled values can reach {reach[0]:,} to {reach[1]:,}, which makes the shared "
                "lookup table too large",
                code="MX1704",
            )
        return number

    def build(self) -> tuple[Table, ...]:
        """Returns the final tables for the proof model."""
        tables: list[Table] = []
        for index, (lo, hi) in enumerate(self.q):
            values = self.values[index]
            if values is None:
                values = np.clip(np.arange(lo, hi + 1), *self.spans[index]).astype(np.int16)
            tables.append(Table(lo, tuple(values.tolist())))
        return tuple(tables)


def lower(
    flow: Flow, options: Options, *, multiplier_bits: int | None = MULTIPLIER_BITS
) -> Lowered:
    """Converts a calibrated network to an integer model that can be proved.

    If `multiplier_bits` is None, multipliers are chosen to match the rounding of ONNX's quantised
    operators wherever possible (`rounding.fit`).

    Raises:
        ProofError: MX1702 if weight scales are not along the output axis; MX1704 if no multiplier
            fits or a table would be too long. The message names the node.
    """
    assert flow.input_grid is not None
    tables = _TableBuilder()
    ranges = [flow.input_grid.range]
    ops: list[Op] = []
    weights: list[NDArray[np.int16] | None] = []
    inexact: list[int | None] = []
    for step in flow.steps:
        try:
            op, block, mismatches = _lower_step(
                flow, step, ranges, tables, options, multiplier_bits
            )
        except ProofError as error:
            if step.where in error.message:
                raise
            raise ProofError(
                f"{step.where}: {error.message}", code=error.code, hint=error.hint
            ) from error
        ops.append(op)
        weights.append(block)
        inexact.append(mismatches)
        ranges.append(tables.spans[op.requant.table])
    model = ProofModel(
        flow.input_shape, flow.input_grid.range, tables.build(), tuple(ops), tuple(weights)
    )
    return Lowered(model, tuple(step.where for step in flow.steps), tuple(inexact))


def _lower_step(
    flow: Flow,
    step: Step,
    ranges: Sequence[Pair],
    tables: _TableBuilder,
    options: Options,
    bits: int | None,
) -> tuple[Op, NDArray[np.int16] | None, int | None]:
    """Converts an IR step to an integer operation.

    Returns the operation, its weights and the number of rounding thresholds that differ from ONNX
    (None if not compared).
    """
    grid = flow.grid_of(step.reads[0])
    if isinstance(step.part, IdentityPart):
        op: Op = Lookup(step.reads[0], Requant((256,), 8, 0))
        reach = _q_range(op, ranges, None)
        return _with_table(op, tables.get_or_add(step.fns, grid.scale, reach, step.where)), None, 0
    exact = _exact_pool(step, grid.scale, ranges) or _exact_sum(flow, step, ranges)
    if exact is not None:
        op, unit = exact
        reach = _q_range(op, ranges, None)
        return _with_table(op, tables.get_or_add(step.fns, unit, reach, step.where)), None, 0
    unit = leading_scale(step.fns) or step.fine_step
    assert unit is not None, "BUG: step has no scale after calibration"
    free = leading_scale(step.fns) is None
    if isinstance(step.part, AddPart):
        return (
            _lower_add(flow, step, ranges, tables, unit, bits or FINE_BITS, free=free),
            None,
            None,
        )
    op, block, ratios = _linear_op(step, grid.scale, options)
    bounds = accumulator_bounds(op, ranges, block)
    unit = _widened(unit, [r * b for r, b in zip(ratios, bounds, strict=True)], free=free)
    with np.errstate(all="ignore"):  # `multipliers` rejects non-finite ratios.
        scaled = [float(np.float32(ratio) / np.float32(unit)) for ratio in ratios]
    chosen, shift, mismatches = _requantisation(step.fns, scaled, bounds, bits)
    if len(set(chosen)) == 1:
        chosen = chosen[:1]
    op = replace(op, requant=Requant(chosen, shift, 0))
    table = tables.get_or_add(step.fns, unit, _q_range(op, ranges, block), step.where)
    return _with_table(op, table), block, mismatches


def _requantisation(
    fns: Sequence[ElementwiseFn], ratios: Sequence[float], bounds: Sequence[int], bits: int | None
) -> tuple[tuple[int, ...], int, int | None]:
    """Chooses multipliers and a shift with `bits` of precision, or to match ONNX rounding."""
    first = next((fn.grid for fn in fns if isinstance(fn, FakeQuantise)), None)
    if bits is not None or first is None or leading_scale(fns) is None:
        return *multipliers(ratios, bounds, bits=bits or FINE_BITS), None
    found = fit(ratios, bounds, first.range)
    return found.multipliers, found.shift, found.mismatches


def _exact_pool(step: Step, scale: float, ranges: Sequence[Pair]) -> tuple[AvgPool, float] | None:
    """Converts average pooling to a plain sum, with the division done by a lookup table.

    Applies only if the table is small.

    Returns the operation and the scale of its sum. Averages of a few integers are often exact ties,
    so the tie-breaking rule matters. The table divides in float32 and rounds half to even. This
    matches onnxruntime except that onnxruntime also rounds each term, which cannot be reproduced
    from the sum.
    """
    part = step.part
    if not isinstance(part, PoolPart):
        return None
    op = AvgPool(step.reads[0], part.kernel, part.strides, part.pads, Requant((256,), 8, 0))
    low, high = _q_range(op, ranges, None)
    if high - low >= POOL_TABLE_MAX:
        return None
    return op, scale / prod(part.kernel)


def _exact_sum(flow: Flow, step: Step, ranges: Sequence[Pair]) -> tuple[Add, float] | None:
    """Converts an addition to an exact sum that a lookup table rounds, if the table is small.

    Returns the operation and the scale of its sum. This applies when one input scale is a small
    multiple of the other, which makes ties common.
    """
    if not isinstance(step.part, AddPart) or leading_scale(step.fns) is None:
        return None
    a, b = (Fraction(flow.grid_of(tensor).scale) for tensor in step.reads)
    ratio = a / b
    if max(ratio.numerator, ratio.denominator) > POOL_TABLE_MAX:
        return None
    parts = ratio.numerator, ratio.denominator
    op = Add(step.reads[0], step.reads[1], parts, Requant((256,), 8, 0))
    low, high = _q_range(op, ranges, None)
    return None if high - low >= POOL_TABLE_MAX else (op, float(b) / ratio.denominator)


def _widened(unit: float, reach_real: Sequence[float], *, free: bool) -> float:
    """Returns the quantisation scale `unit`, raised if needed so that `reach_real` fits int16.

    One lookup table can then cover all values. The scale is changed only if `free` is true.
    """
    least = max(reach_real) / (VALUE_MAX - 1)
    return max(unit, least) if free else unit


def _linear_op(
    step: Step, scale: float, options: Options
) -> tuple[Dense | Conv2d | AvgPool, NDArray[np.int16] | None, list[float]]:
    """Returns the integer operation (before rescaling), its weights and the scales of its sums."""
    part, source = step.part, step.reads[0]
    if isinstance(part, PoolPart):
        ratio = float(np.float32(scale)) / prod(part.kernel)
        return AvgPool(source, part.kernel, part.strides, part.pads, UNSET), None, [ratio]
    assert isinstance(part, DensePart | ConvPart)
    assert step.weights is not None
    axis = 1 if isinstance(part, DensePart) else 0
    ints, scales = _weights(step.weights, axis, options, step.where)
    channels = ints.shape[axis]
    # Convert each factor to float32 to get the same ratio as onnxruntime.
    with np.errstate(all="ignore"):
        sums = [float(np.float32(scale) * np.float32(s)) for s in scales]
    ratios = sums * channels if len(sums) == 1 else sums
    bias = _bias(step, ratios, scale, scales)
    if isinstance(part, DensePart):
        return Dense(source, part.row_axes, channels, bias, UNSET), ints, ratios
    kernel = int(ints.shape[2]), int(ints.shape[3])
    return Conv2d(source, channels, kernel, part.strides, part.pads, bias, UNSET), ints, ratios


def _weights(
    weights: Weights, axis: int, options: Options, where: str
) -> tuple[NDArray[np.int16], NDArray[np.float64]]:
    """Returns integer weights and their scales, quantising floating-point weights."""
    if weights.scale is not None:
        if weights.scale.size > 1 and weights.axis != axis:
            raise node_error(where, "per-channel weight scales must be along the output axis")
        values = weights.values.astype(np.int64)
        if values.size and (int(values.min()) < VALUE_MIN or int(values.max()) > VALUE_MAX):
            raise node_error(
                where, "a weight exceeds int16 after subtracting its zero point", code="MX1704"
            )
        return values.astype(np.int16), weights.scale
    top = 2 ** (options.weight_bits - 1) - 1
    others = tuple(index for index in range(weights.values.ndim) if index != axis)
    real = weights.values.astype(np.float64)
    peaks: NDArray[np.float64] = np.abs(real).max(axis=others if options.per_channel else None)
    peaks = np.where(peaks > 0, peaks, np.float64(top)).reshape(-1)
    if float(peaks.max()) / top > GRID_MAX:
        raise node_error(
            where, f"weights of ±{float(peaks.max()):.3g} are too large to quantise", code="MX1704"
        )
    scales = np.maximum(peaks / top, GRID_MIN).astype(np.float32).astype(np.float64)
    shape = [1] * real.ndim
    shape[axis] = scales.size
    ints = np.clip(np.rint(real / scales.reshape(shape)), -top, top)
    return ints.astype(np.int16), scales


def _bias(
    step: Step, sums: Sequence[float], scale: float, scales: NDArray[np.float64]
) -> tuple[int, ...]:
    """Returns the bias at the scale of the operation's sums; exact if stored at that scale."""
    bias = step.bias
    if bias is None:
        return (0,) * len(sums)
    if bias.scale is not None and np.allclose(bias.scale, scale * scales, rtol=1e-5, atol=0):
        ints = bias.values.astype(np.int64)
    else:
        real = bias.real()
        with np.errstate(all="ignore"):
            ints = np.where(real == 0, 0.0, np.rint(real / np.asarray(sums)))
    if not float(np.abs(ints).max()) <= BIAS_MAX:
        raise node_error(step.where, "a quantised bias exceeds 2^53", code="MX1704")
    return tuple(int(value) for value in ints)


def _lower_add(
    flow: Flow,
    step: Step,
    ranges: Sequence[Pair],
    tables: _TableBuilder,
    unit: float,
    bits: int,
    *,
    free: bool,
) -> Add:
    """Converts an addition of two tensors to integer form, with one multiplier per tensor."""
    a, b = step.reads
    scales = flow.grid_of(a).scale, flow.grid_of(b).scale
    reach = [s * max(map(abs, ranges[t])) for s, t in zip(scales, step.reads, strict=True)]
    unit = _widened(unit, [sum(reach)], free=free)
    best: Add | None = None
    for shift in SHIFTS:
        m_a, m_b = (round(s / unit * 2.0**shift) for s in scales)
        if max(m_a, m_b) > SCALE_MAX:
            break
        if min(m_a, m_b) >= 1:
            best = Add(a, b, (m_a, m_b), Requant((1,), shift, 0))
        if min(m_a, m_b) >= 1 << bits:
            break
    if best is None:
        raise node_error(
            step.where,
            f"cannot add tensors with scales {scales[0]:.3g} and {scales[1]:.3g}",
            "quantise both tensors with similar scales",
            code="MX1704",
        )
    table = tables.get_or_add(step.fns, unit, _q_range(best, ranges, None), step.where)
    return replace(best, requant=replace(best.requant, table=table))


def _q_range(op: Op, ranges: Sequence[Pair], weights: NDArray[np.int16] | None) -> Pair:
    bound = requant_bound(accumulator_bounds(op, ranges, weights), op.requant)
    return bound.q_lo, bound.q_hi


def _with_table(op: Op, table: int) -> Op:
    return replace(op, requant=replace(op.requant, table=table))
