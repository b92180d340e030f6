"""Chooses quantisation parameters (`Grid`) for the floating-point tensors of an ONNX model.

Grids are symmetric and per tensor. Their range is the maximum magnitude observed on sample inputs,
or a percentile of the magnitudes, which clips outliers in exchange for finer resolution. The
samples are evaluated in floating point; only quantisation that the file already contains is
applied. Weights need no samples; `lower` quantises them per channel. A smooth activation, such as
GELU, becomes a lookup table, so its input is rounded too, to the scale `Step.fine_step`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal

import numpy as np

from maxwell.errors import ProofError
from maxwell.proofs.ir import AddPart, ConvPart, DensePart, Flow, IdentityPart, PoolPart, Step
from maxwell.proofs.quantise import (
    GRID_MAX,
    GRID_MIN,
    Clamp,
    FakeQuantise,
    Grid,
    SmoothActivation,
    apply,
    apply_all,
    leading_scale,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from maxwell.proofs.model import Pair, Quad
    from maxwell.proofs.quantise import Floats

FINE_STEPS: Final = 1_023
"""Positive quantisation levels at the input of a smooth activation; over 4× finer than int8."""

SAMPLES_DEFAULT: Final = 64
SEED_DEFAULT: Final = 0


@dataclass(frozen=True, slots=True)
class Options:
    """Quantisation options for floating-point models."""

    method: Literal["minmax", "percentile"] = "minmax"
    percentile: float = 99.99
    """Percentile of magnitudes at which the `percentile` method clips."""
    activation_bits: int = 8
    weight_bits: int = 8
    per_channel: bool = True
    """Whether weights have one scale per output channel instead of one per tensor."""
    rescale_dead_channels: bool = False
    """Whether to rescale near-zero channels even if the model imports without doing so.

    This corrects the operations in `Network.imprecise_operations`, and changes the model's digest.
    """
    hiding: bool = False
    """Whether to round the scales of float weights, which a header reveals, to three bits.

    Otherwise each scale is proportional to a channel's largest weight. `Model.from_onnx` sets this
    for a hiding model; set it yourself if you pass the network to `Model`.
    """

    def __post_init__(self) -> None:
        if not (2 <= self.activation_bits <= 12 and 2 <= self.weight_bits <= 12):
            raise ProofError(
                f"invalid bit widths {self.activation_bits} (activations) and {self.weight_bits} "
                "(weights): expected 2 to 12",
                code="MX1703",
            )
        if self.method not in ("minmax", "percentile") or not 50 <= self.percentile <= 100:
            raise ProofError(
                f"invalid calibration method {self.method!r} or percentile {self.percentile}: "
                "expected 'minmax' or 'percentile', and a percentile from 50 to 100",
                code="MX1703",
            )


def needs_samples(flow: Flow) -> bool:
    return flow.input_grid is None or any(
        step.grid is None or _needs_fine_step(step) for step in flow.steps
    )


def standard_samples(flow: Flow) -> Floats:
    """Returns the default calibration inputs: standard-normal samples from a fixed seed."""
    rng = np.random.default_rng(SEED_DEFAULT)
    return rng.standard_normal((SAMPLES_DEFAULT, *flow.input_shape))


def calibrate(flow: Flow, samples: NDArray[np.floating], options: Options) -> None:
    """Chooses a scale and integer range for each unquantised tensor, modifying `flow` in place.

    `samples` holds representative inputs of shape `(count, *input_shape)`.

    Raises:
        ProofError: MX1705 if the samples have the wrong shape or are not finite.
    """
    input_shape = flow.input_shape
    if samples.ndim < 2 or len(samples) < 1 or samples[0].size != int(np.prod(input_shape)):
        raise ProofError(
            f"invalid calibration data shape {samples.shape}: expected (count, "
            f"{', '.join(map(str, input_shape))})",
            code="MX1705",
        )
    real = samples.astype(np.float64).reshape(len(samples), *input_shape)
    if not bool(np.isfinite(real).all()):
        raise ProofError("calibration data contains a NaN or an infinity", code="MX1705")
    if flow.input_grid is None:
        flow.input_grid = _grid(real, options)
    else:
        real = apply(FakeQuantise(flow.input_grid), real)
    tensors = [real]
    for step in flow.steps:
        before = linear(step, tensors)
        if _needs_fine_step(step):
            magnitude = _magnitude(before, options) or 1.0
            step.fine_step = min(max(magnitude / FINE_STEPS, GRID_MIN), GRID_MAX)
        after = apply_all(step.fns, before)
        if step.grid is None:
            step.calibrated_peak = float(np.abs(after).max())
            try:
                step.fns.append(FakeQuantise(_grid(after, options)))
            except ProofError as error:
                raise ProofError(
                    f"{step.where}: {error.message}", code=error.code, hint=error.hint
                ) from error
        tensors.append(after)


def linear(step: Step, tensors: Sequence[Floats]) -> Floats:
    """Evaluates a step's linear operation and bias in floating point."""
    x, part = tensors[step.reads[0]], step.part
    bias = np.zeros(1) if step.bias is None else step.bias.real()
    if isinstance(part, DensePart):
        assert step.weights is not None
        return x.reshape(*x.shape[: 1 + part.row_axes], -1) @ step.weights.real() + bias
    if isinstance(part, ConvPart):
        assert step.weights is not None
        weights = step.weights.real()
        views = _views(x, (weights.shape[2], weights.shape[3]), part.strides, part.pads)
        return np.einsum("nchwij,ocij->nohw", views, weights, optimize=True) + bias[:, None, None]
    if isinstance(part, PoolPart):
        return _views(x, part.kernel, part.strides, part.pads).mean(axis=(-2, -1))
    if isinstance(part, AddPart):
        return x + tensors[step.reads[1]]
    assert isinstance(part, IdentityPart)
    return x


def _views(x: Floats, kernel: Pair, strides: Pair, pads: Quad) -> Floats:
    top, left, bottom, right = pads
    wide = np.pad(x, ((0, 0), (0, 0), (top, bottom), (left, right)))
    views = np.lib.stride_tricks.sliding_window_view(wide, kernel, axis=(2, 3))
    return views[:, :, :: strides[0], :: strides[1]]


def _needs_fine_step(step: Step) -> bool:
    """Returns whether a step needs an intermediate scale before its smooth activation."""
    if isinstance(step.part, IdentityPart) or step.fine_step is not None:
        return False
    first = next((fn for fn in step.fns if not isinstance(fn, Clamp)), None)
    return leading_scale(step.fns) is None and isinstance(first, SmoothActivation)


def _grid(real: Floats, options: Options) -> Grid:
    return Grid.symmetric(_magnitude(real, options), options.activation_bits)


def _magnitude(real: Floats, options: Options) -> float:
    magnitudes = np.abs(real)
    top = float(magnitudes.max())
    if options.method == "percentile":
        # The percentile of a mostly zero tensor can be 0; fall back to the maximum.
        return float(np.percentile(magnitudes, options.percentile)) or top
    return top
