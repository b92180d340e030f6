"""Intermediate representation between an ONNX graph and a proof model.

ONNX uses three to eight nodes for a convolution, ReLU and quantisation; a proof model uses one
operation and one lookup table. A `Flow` is the real-valued form in between: a list of steps, each a
linear operation followed by elementwise functions. `onnx_operators` converts nodes to steps,
`calibrate` assigns missing quantisation grids and `lower` converts steps to proof operations.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from maxwell.errors import ProofError
from maxwell.proofs.quantise import ElementwiseFn, FakeQuantise, Grid

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from maxwell.proofs.model import Pair, Quad, Shape


@dataclass(frozen=True, slots=True, eq=False)
class Weights:
    """A constant tensor, stored as scaled integers or as unquantised floats."""

    values: NDArray[np.generic]
    """Elements as int64 with the zero point subtracted if `scale` is set, otherwise float64."""
    scale: NDArray[np.float64] | None = None
    """A single scale, or one per index along `axis`."""
    axis: int = 0

    def real(self) -> NDArray[np.float64]:
        values = self.values.astype(np.float64)
        if self.scale is None:
            return values
        if self.scale.size == 1:
            return values * float(self.scale.reshape(-1)[0])
        shape = [1] * values.ndim
        shape[self.axis] = self.scale.size
        return values * self.scale.reshape(shape)

    def transposed(self) -> Weights:
        assert self.values.ndim == 2
        return Weights(self.values.T, self.scale, 1 - self.axis)

    def times(self, factor: float) -> Weights:
        """Returns the constant times a positive or negative real factor."""
        if factor == 1.0:
            return self
        if self.scale is None or factor <= 0:
            return Weights(self.real() * factor)
        return Weights(self.values, self.scale * factor, self.axis)


@dataclass(frozen=True, slots=True)
class DensePart:
    """Multiplication by a `[K, N]` matrix."""

    row_axes: int  # The leading axes of the input that index rows. The rest flatten to K.


@dataclass(frozen=True, slots=True)
class ConvPart:
    """Convolution with a `[O, C, KH, KW]` kernel."""

    strides: Pair
    pads: Quad


@dataclass(frozen=True, slots=True)
class PoolPart:
    """Average pooling."""

    kernel: Pair
    strides: Pair
    pads: Quad


@dataclass(frozen=True, slots=True)
class AddPart:
    """A sum of two tensors."""


@dataclass(frozen=True, slots=True)
class IdentityPart:
    """The identity, for steps that only apply elementwise functions."""


type Part = DensePart | ConvPart | PoolPart | AddPart | IdentityPart


@dataclass(slots=True)
class Step:
    """A linear operation followed by elementwise functions. Step `i` outputs tensor `i + 1`."""

    part: Part
    where: str
    """Label of the source ONNX node, for error messages."""
    reads: tuple[int, ...]
    """Indices of the input tensors; 0 is the model input."""
    shape: Shape
    """Output shape, without the batch axis."""
    weights: Weights | None = None
    bias: Weights | None = None
    fns: list[ElementwiseFn] = field(default_factory=list[ElementwiseFn])
    fine_step: float | None = None
    """Quantisation scale applied before a leading smooth activation; set by calibration."""
    calibrated_peak: float | None = None
    """Largest output magnitude on the calibration inputs; None if the file supplies the scale."""

    @property
    def grid(self) -> Grid | None:
        """The output's quantisation parameters, or None if they are not yet assigned."""
        last = self.fns[-1] if self.fns else None
        return last.grid if isinstance(last, FakeQuantise) else None


@dataclass(frozen=True, slots=True)
class TensorRef:
    """The tensor that an ONNX name refers to, possibly reshaped."""

    tensor: int
    shape: Shape
    """Shape in the ONNX graph, without the batch axis."""
    sole: bool = True
    """Whether this is the tensor's only use, so later functions can be fused into its step."""
    stored: bool = False
    """Whether the value is quantised, i.e. between QuantizeLinear and DequantizeLinear."""


@dataclass(slots=True)
class Flow:
    """A network in intermediate form, as a sequence of steps."""

    name: str
    input_shape: Shape
    file_batch: int | None
    """Batch size fixed by the ONNX file, or None if it is dynamic."""
    input_grid: Grid | None = None
    steps: list[Step] = field(default_factory=list[Step])
    output_shape: Shape = ()
    """Output shape in the ONNX graph, without the batch axis."""

    def shape_of(self, tensor: int) -> Shape:
        """Returns the shape in which a tensor was computed, ignoring later reshapes."""
        return self.input_shape if tensor == 0 else self.steps[tensor - 1].shape

    def grid_of(self, tensor: int) -> Grid:
        """Returns a tensor's quantisation parameters, which always exist after calibration."""
        grid = self.known_grid(tensor)
        assert grid is not None, f"BUG: tensor {tensor} has no quantisation parameters"
        return grid

    def known_grid(self, tensor: int) -> Grid | None:
        """Returns None until the tensor's grid has been assigned."""
        return self.input_grid if tensor == 0 else self.steps[tensor - 1].grid

    def add(self, step: Step) -> TensorRef:
        self.steps.append(step)
        return TensorRef(len(self.steps), step.shape)


def node_error(where: str, what: str, hint: str | None = None, code: str = "MX1702") -> ProofError:
    return ProofError(f"{where}: {what}", code=code, hint=hint)
