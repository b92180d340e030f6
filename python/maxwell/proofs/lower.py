"""Converts a calibrated `Flow` to a proof model with integer weights and lookup tables.

Each scale ratio becomes a multiplier and a shift. Each chain of elementwise functions becomes a
table covering every requantised value q within the static bound. Operations that only clamp to the
same range share one table.

A step computes an integer sum (its accumulator), *requantises* that to q with the multiplier and
shift, and looks q up in its table. Throughout:

- `unit` is the real value of one step of q, and `sums` that of one step of each accumulator.
- `ranges` has the least and greatest integer of each tensor so far. `bits` is the precision of
  multipliers, or None to match ONNX's rounding; `mismatches` counts where that fails.
- A *dead* channel has weights so small that its output barely depends on the input.

`_lower_step` first tries an exact form, in which q is the sum itself. Otherwise, it aims for the
`unit` of the step's next quantisation (`leading_scale`), or for a calibrated `fine_step` if a
smooth activation comes first. With an input scale of 0.02, a weight scale of 0.01 and a `unit` of
0.1, the ratio is 0.002, which becomes the multiplier 33,554 with a shift of 24.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from fractions import Fraction
from itertools import compress
from math import prod
from typing import TYPE_CHECKING, Final

import numpy as np

from maxwell.errors import ProofError
from maxwell.proofs.dead_channels import RESOLUTION_BITS, Channels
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
from maxwell.proofs.lookup_tables import TableBuilder
from maxwell.proofs.model import (
    BIAS_MAX,
    SCALE_MAX,
    SHIFTS,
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
)
from maxwell.proofs.quantise import (
    GRID_MAX,
    GRID_MIN,
    MULTIPLIER_BITS,
    Clamp,
    FakeQuantise,
    leading_scale,
    multipliers,
)
from maxwell.proofs.range_analysis import accumulator_bounds, requant_bound
from maxwell.proofs.requantisation_multipliers import fit

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from maxwell.proofs.model import Pair
    from maxwell.proofs.quantisation_calibration import Options
    from maxwell.proofs.quantise import ElementwiseFn, Floats

UNSET: Final = Requant((1,), 8, 0)  # A placeholder until the multipliers are chosen.
_UNSCALED: Final = Requant((256,), 8, 0)  # Multiplying by 256 and shifting by 8 gives q = sum.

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
    imprecise_operations: tuple[str, ...]
    """Source ONNX nodes with a dead channel whose output is wrong by more than one unit."""


@dataclass(frozen=True, slots=True, eq=False)
class _LoweredStep:
    """An integer operation with its weights and its entries for `Lowered`."""

    op: Op
    weights: NDArray[np.int16] | None = None
    mismatches: int | None = None
    imprecise: bool = False


def lower(
    flow: Flow, options: Options, *, multiplier_bits: int | None = MULTIPLIER_BITS
) -> Lowered:
    """Converts a calibrated network to an integer model that can be proved.

    If `multiplier_bits` is None, multipliers are chosen to match the rounding of ONNX's quantised
    operators wherever possible (`requantisation_multipliers.fit`).

    Rescaling dead channels changes a model's digest. Unless `options` requests it, it is therefore
    used only for models that cannot be converted otherwise.

    Raises:
        ProofError: MX1702 if weight scales are not along the output axis; MX1704 if no multiplier
            fits or a table would be too long. The message names the node.
    """
    try:
        return _lower_steps(flow, options, multiplier_bits)
    except ProofError as error:
        if error.code != "MX1704" or options.rescale_dead_channels:
            raise
    return _lower_steps(flow, replace(options, rescale_dead_channels=True), multiplier_bits)


def _lower_steps(flow: Flow, options: Options, bits: int | None) -> Lowered:
    assert flow.input_grid is not None
    tables = TableBuilder(narrow_ranges=options.rescale_dead_channels)
    ranges = [flow.input_grid.range]
    results: list[_LoweredStep] = []
    for step in flow.steps:
        try:
            result = _lower_step(flow, step, ranges, tables, options, bits)
        except ProofError as error:
            prefix = "" if step.where in error.message else f"{step.where}: "
            hint = error.hint or (_range_hint(step, options) if error.code == "MX1704" else None)
            raise ProofError(prefix + error.message, code=error.code, hint=hint) from error
        results.append(result)
        ranges.append(tables.spans[result.op.requant.table])
    model = ProofModel(
        flow.input_shape,
        flow.input_grid.range,
        tables.build(),
        tuple(result.op for result in results),
        tuple(result.weights for result in results),
    )
    names = tuple(step.where for step in flow.steps)
    return Lowered(
        model,
        names,
        tuple(result.mismatches for result in results),
        tuple(name for name, result in zip(names, results, strict=True) if result.imprecise),
    )


def _range_hint(step: Step, options: Options) -> str:
    """Returns advice for a step whose worst-case result is too large for its output scale."""
    if isinstance(step.part, IdentityPart):
        return "quantise this node's input to int8 instead of int16"
    grids = [fn.grid for fn in step.fns if isinstance(fn, FakeQuantise)]
    if step.calibrated_peak is None or len(grids) > 1:
        if grids[0].hi - grids[0].lo > 0xFF:
            advice = "quantise this node's output to int8 instead of int16"
        else:
            advice = "quantise this node's output with a larger scale"
    elif options.activation_bits > 8:
        advice = "reduce `activation_bits`"
    elif options.method == "percentile" and options.percentile < 100:
        advice = "raise or omit --percentile"
    else:
        advice = "pass --calibration inputs that produce larger outputs at this node"
    return advice if step.weights is None else f"{advice}, or give the layer fewer inputs"


def _lower_step(
    flow: Flow,
    step: Step,
    ranges: Sequence[Pair],
    tables: TableBuilder,
    options: Options,
    bits: int | None,
) -> _LoweredStep:
    if options.rescale_dead_channels and step.calibrated_peak == 0:
        # The calibrated range is zero. Its placeholder scale of 1 would inflate later bounds.
        step = replace(step, fns=[Clamp(0.0, 0.0), step.fns[-1]])
    grid = flow.grid_of(step.reads[0])
    # An exact operation leaves all rounding to its table. The float is the operation's `unit`.
    exact: tuple[Op, float] | None
    if isinstance(step.part, IdentityPart):
        exact = Lookup(step.reads[0], _UNSCALED), grid.scale
    else:
        exact = _exact_pool(step, grid.scale, ranges) or _exact_sum(flow, step, ranges)
    if exact is not None:
        result, unit = _LoweredStep(exact[0]), exact[1]
    else:
        unit = leading_scale(step.fns) or step.fine_step
        assert unit is not None, "BUG: step has no scale after calibration"
        if isinstance(step.part, AddPart):
            result, unit = _lower_add(flow, step, ranges, unit, options, bits or FINE_BITS)
        elif isinstance(step.part, PoolPart):
            result, unit = _lower_pool(step, grid.scale, ranges, unit, bits)
        else:
            result, unit = _lower_linear(step, grid.scale, ranges, unit, options, bits)
    reach = _q_range(result.op, ranges, result.weights)
    table = tables.get_or_add(step.fns, unit, reach, step.where)
    return replace(result, op=replace(result.op, requant=replace(result.op.requant, table=table)))


def _lower_pool(
    step: Step, scale: float, ranges: Sequence[Pair], unit: float, bits: int | None
) -> tuple[_LoweredStep, float]:
    """Converts average pooling with a multiplier. Also returns the scale of its table's input."""
    part = step.part
    assert isinstance(part, PoolPart)
    op = AvgPool(step.reads[0], part.kernel, part.strides, part.pads, UNSET)
    sums = [float(np.float32(scale)) / prod(part.kernel)]
    bounds = accumulator_bounds(op, ranges, None)
    unit = _widened(step, unit, sums[0] * bounds[0])
    chosen, shift, mismatches = _requantisation(step.fns, _ratios(sums, unit), bounds, bits)
    return _LoweredStep(replace(op, requant=_requant(chosen, shift)), None, mismatches), unit


def _lower_linear(
    step: Step,
    scale: float,
    ranges: Sequence[Pair],
    unit: float,
    options: Options,
    bits: int | None,
) -> tuple[_LoweredStep, float]:
    """Converts a dense layer or convolution. Also returns the scale of its table's input.

    `scale` is the input's scale, and `scales` has the weight scale of each output channel.
    """
    assert step.weights is not None
    axis = 1 if isinstance(step.part, DensePart) else 0
    ints, scales = _weights(step.weights, axis, options, step.where)
    count = ints.shape[axis]
    scales = np.broadcast_to(scales, count)
    op = _linear_op(step, ints)
    # Convert each factor to float32 to get the same ratio as onnxruntime.
    with np.errstate(all="ignore"):
        sums = [float(np.float32(scale) * np.float32(s)) for s in scales]
    bias = np.zeros(count) if step.bias is None else step.bias.real()
    # How far the input can move each channel from its bias, as a real value.
    swings = np.asarray(accumulator_bounds(op, ranges, ints), np.float64) * scale * scales

    def channels_at(unit: float) -> Channels:
        return Channels(step.fns, unit, scale * scales / unit, bias / unit, swings / unit)

    if not options.rescale_dead_channels:  # All channels are treated as live.
        op = replace(op, bias=_bias(step, sums, scale * scales, np.full(len(sums), True)))
        bounds = accumulator_bounds(op, ranges, ints)
        unit = _widened(step, unit, max(s * b for s, b in zip(sums, bounds, strict=True)))
        chosen, shift, mismatches = _requantisation(step.fns, _ratios(sums, unit), bounds, bits)
        op = replace(op, requant=_requant(chosen, shift))
        imprecise = channels_at(unit).is_imprecise(op.bias, op.requant)
        return _LoweredStep(op, ints, mismatches, imprecise), unit

    # The live channels choose the shift, and the dead ones are then rescaled to fit it.
    unit = _widened(step, unit, float((swings + np.abs(bias)).max()))
    channels = channels_at(unit)
    live = ~channels.dead()
    biases = np.asarray(_bias(step, (scale * scales).tolist(), scale * scales, live), np.int64)
    factors, shift, mismatches = np.ones(count, np.int64), RESOLUTION_BITS, 0
    if live.any():
        bounds = accumulator_bounds(replace(op, bias=tuple(biases.tolist())), ranges, ints)
        underflows = np.asarray(sums) < np.finfo(np.float32).smallest_normal
        ratios = np.where(underflows, channels.ratios, _ratios(sums, unit))
        factors[live], shift, mismatches = _requantisation(
            step.fns, ratios[live].tolist(), list(compress(bounds, live)), bits
        )
        if mismatches is None:
            # Keep a multiplier's rounding error out of the bias.
            biases[live] = np.rint(channels.biases[live] * 2.0**shift / factors[live])
    ints, biases[~live], factors[~live] = channels.rescale(ints, axis, shift)
    # A rescaled channel that still varies was not compared with ONNX, so the count is unknown.
    if bits is not None or not (live | channels.constant()).all():
        mismatches = None
    op = replace(op, bias=tuple(biases.tolist()), requant=_requant(factors.tolist(), shift))
    return _LoweredStep(op, ints, mismatches), unit


def _ratios(sums: Sequence[float], unit: float) -> list[float]:
    """Divides accumulator scales by the output scale in float32, as onnxruntime does."""
    with np.errstate(all="ignore"):  # `multipliers` rejects non-finite ratios.
        return [float(np.float32(scale) / np.float32(unit)) for scale in sums]


def _requant(chosen: Sequence[int], shift: int) -> Requant:
    return Requant(tuple(chosen[:1] if len(set(chosen)) == 1 else chosen), shift, 0)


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
    op = AvgPool(step.reads[0], part.kernel, part.strides, part.pads, _UNSCALED)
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
    op = Add(step.reads[0], step.reads[1], parts, _UNSCALED)
    low, high = _q_range(op, ranges, None)
    return None if high - low >= POOL_TABLE_MAX else (op, float(b) / ratio.denominator)


def _widened(step: Step, unit: float, reach_real: float) -> float:
    """Returns the quantisation scale `unit`, raised if needed so that `reach_real` fits int16.

    One lookup table can then cover all values. Only the input of a smooth activation can be
    widened, because no tensor has that scale.
    """
    return unit if leading_scale(step.fns) else max(unit, reach_real / (VALUE_MAX - 1))


def _linear_op(step: Step, weights: NDArray[np.int16]) -> Dense | Conv2d:
    """Returns the integer operation with a zero bias and no rescaling."""
    part, source = step.part, step.reads[0]
    if isinstance(part, DensePart):
        return Dense(source, part.row_axes, weights.shape[1], (0,) * weights.shape[1], UNSET)
    assert isinstance(part, ConvPart)
    count, _, height, width = weights.shape
    return Conv2d(source, count, (height, width), part.strides, part.pads, (0,) * count, UNSET)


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
                where,
                "a weight exceeds int16 after subtracting its zero point",
                "quantise the weights to int8, or to int16 with zero point 0",
                code="MX1704",
            )
        return values.astype(np.int16), weights.scale
    top = 2 ** (options.weight_bits - 1) - 1
    others = tuple(index for index in range(weights.values.ndim) if index != axis)
    real = weights.values.astype(np.float64)
    largest = np.abs(real).max(axis=others if options.per_channel else None)
    peaks = np.where(largest > 0, largest, np.float64(top)).reshape(-1)
    if float(peaks.max()) / top > GRID_MAX:
        raise node_error(
            where,
            f"weights of ±{float(peaks.max()):.3g} are too large to quantise",
            "check the model's weights",
            code="MX1704",
        )
    scales = np.maximum(peaks / top, GRID_MIN).astype(np.float32).astype(np.float64)
    if options.hiding:
        # Round up to three bits, because the public multipliers reveal the scales.
        mantissas, exponents = np.frexp(scales)
        scales = np.ldexp(np.ceil(8 * mantissas) / 8, exponents)
    shape = [1] * real.ndim
    shape[axis] = scales.size
    ints = np.clip(np.rint(real / scales.reshape(shape)), -top, top)
    return ints.astype(np.int16), scales


def _bias(
    step: Step, sums: Sequence[float], stored_scales: Floats, live: NDArray[np.bool_]
) -> tuple[int, ...]:
    """Returns the bias of the `live` channels at the scales `sums`, and 0 for the others.

    The result is exact if the file stores the bias at `stored_scales`.
    """
    bias = step.bias
    if bias is None:
        return (0,) * len(sums)
    if (
        bias.scale is not None
        and np.isclose(bias.scale, stored_scales, rtol=1e-5, atol=0)[live].all()
    ):
        ints = bias.values.astype(np.int64)
    else:
        real = bias.real()
        with np.errstate(all="ignore"):
            ints = np.where(real == 0, 0.0, np.rint(real / np.asarray(sums)))
    ints = np.where(live, ints, 0)
    if not float(np.abs(ints).max()) <= BIAS_MAX:
        raise node_error(step.where, "a quantised bias exceeds 2^53", code="MX1704")
    return tuple(int(value) for value in ints)


def _lower_add(
    flow: Flow, step: Step, ranges: Sequence[Pair], unit: float, options: Options, bits: int
) -> tuple[_LoweredStep, float]:
    """Converts an addition of two tensors. Also returns the scale of its table's input."""
    a, b = step.reads
    scales = flow.grid_of(a).scale, flow.grid_of(b).scale
    reach = [s * max(map(abs, ranges[t])) for s, t in zip(scales, step.reads, strict=True)]
    unit = _widened(step, unit, sum(reach))
    # An operand that stays below one unit, such as a dead residual branch, needs no precision.
    dead = [options.rescale_dead_channels and value < unit for value in reach]
    best: Add | None = None
    for shift in SHIFTS:  # Stop at the first shift that makes both factors precise enough.
        factors = [
            max(1, round(scale / unit * 2.0**shift) if value else 0)
            if is_dead
            else round(scale / unit * 2.0**shift)
            for scale, value, is_dead in zip(scales, reach, dead, strict=True)
        ]
        if max(factors) > SCALE_MAX:
            break
        if min(factors) >= 1:
            best = Add(a, b, (factors[0], factors[1]), Requant((1,), shift, 0))
        # At a shift of 24, a dead int16 operand adds an error of at most 2^-9 units.
        if all(
            shift >= 24 if is_dead else factor >= 1 << bits
            for factor, is_dead in zip(factors, dead, strict=True)
        ):
            break
    if best is None:
        raise node_error(
            step.where,
            f"cannot add tensors with scales {scales[0]:.3g} and {scales[1]:.3g} at an output "
            f"scale of {unit:.3g}",
            code="MX1704",
        )
    return _LoweredStep(best), unit


def _q_range(op: Op, ranges: Sequence[Pair], weights: NDArray[np.int16] | None) -> Pair:
    bound = requant_bound(accumulator_bounds(op, ranges, weights), op.requant)
    return bound.q_lo, bound.q_hi
