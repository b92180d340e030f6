"""Handlers for ONNX QuantizeLinear, DequantizeLinear, QLinearMatMul and QLinearConv.

Zero points are subtracted on import. Padding with zeros then matches ONNX's padding with the zero
point, and biases need no correction.

In ONNX, a quantised operand takes three consecutive inputs: values, scale and zero point. QLinear
nodes have the activation at index 0, the weights at 3, the output's scale at 6 and any bias at 8.
Quantising an activation appends a `FakeQuantise` to the step that made it. Dequantising adds no
work: it checks the grid, and clears `stored`, the flag for a tensor that ONNX sees as integers.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from maxwell.proofs.ir import Weights, node_error
from maxwell.proofs.ir_builder import per_channel_bias
from maxwell.proofs.onnx_attributes import int_attribute
from maxwell.proofs.onnx_file import element_type
from maxwell.proofs.quantise import FakeQuantise, Grid, grid_of

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from maxwell.proofs.ir import TensorRef
    from maxwell.proofs.ir_builder import Builder
    from maxwell.proofs.onnx_file import Node


def _grid(b: Builder, node: Node, scale_index: int) -> Grid:
    """Reads quantisation parameters from an ONNX node's scale and zero-point inputs."""
    scale, zero = b.raw(node, scale_index), _zero_point(b, node, scale_index + 1)
    if scale is None or scale.dtype.kind != "f":
        raise node_error(node.label, "missing floating-point scale", code="MX1703")
    if zero.size != 1:
        raise node_error(node.label, f"activation has {zero.size} zero points, expected 1")
    return grid_of(zero.dtype, scale, int(zero.reshape(-1)[0]), node.label)


def _zero_point(b: Builder, node: Node, index: int) -> NDArray[np.generic]:
    """Returns a QuantizeLinear node's zero point, whose dtype determines the output type.

    An omitted zero point is 0 of type `output_dtype`, or uint8 if that attribute is absent or 0.
    """
    zero, output_dtype = b.raw(node, index), int_attribute(node, "output_dtype", 0)
    dtype = element_type(output_dtype) if output_dtype else None
    if output_dtype and (dtype is None or dtype.kind not in "iu"):
        raise node_error(
            node.label, f"output_dtype = {output_dtype} is not supported", "use int8 or int16"
        )
    if zero is None:
        return np.zeros(1, np.uint8 if dtype is None else dtype)
    if dtype is not None and zero.dtype != dtype:
        raise node_error(
            node.label,
            f"output_dtype is {dtype}, but the zero point is {zero.dtype}",
            code="MX1703",
        )
    return zero


def _reject_blocks(node: Node) -> None:
    if int_attribute(node, "block_size", 0):
        raise node_error(
            node.label,
            "block quantisation is not supported",
            "quantise per tensor, or per channel for weights",
        )


def quantize(b: Builder, node: Node) -> None:
    """Converts a QuantizeLinear node, evaluating it immediately if its input is a constant."""
    _reject_blocks(node)
    if node.inputs and node.inputs[0] in b.constants:
        b.fold(node, _quantise_constant(b, node))
        return
    b.append_elementwise(node, b.ref(node, 0), FakeQuantise(_grid(b, node, 1)))


def _quantise_constant(b: Builder, node: Node) -> NDArray[np.generic]:
    """Quantises a constant like QuantizeLinear: in float32, rounding half to even."""
    constant, scale, zero = b.constant(node, 0), b.raw(node, 1), _zero_point(b, node, 2)
    if constant is None or scale is None or scale.dtype.kind != "f" or not _positive(scale):
        raise node_error(node.label, "scale is missing or not positive", code="MX1703")
    values, axis = constant.real().astype(np.float32), int_attribute(node, "axis", 1)
    scales, zeros = (_broadcast_along(node, values, parameter, axis) for parameter in (scale, zero))
    limits = np.iinfo(zero.dtype.name)
    with np.errstate(over="ignore"):  # Overflowed values are clipped below.
        steps = np.rint(values / scales.astype(np.float32)).astype(np.float64)
    stored = np.clip(steps + zeros.astype(np.float64), int(limits.min), int(limits.max))
    return stored.astype(zero.dtype)


def _positive(scale: NDArray[np.generic]) -> bool:
    real = scale.astype(np.float64)
    return bool(np.isfinite(real).all()) and bool((real > 0).all())


def _broadcast_along(
    node: Node, values: NDArray[np.generic], parameter: NDArray[np.generic], axis: int
) -> NDArray[np.generic]:
    """Reshapes a per-tensor or per-axis scale or zero point for broadcasting."""
    axis += values.ndim if axis < 0 else 0
    if parameter.size == 1:
        return parameter.reshape(())
    if not 0 <= axis < values.ndim or parameter.size != values.shape[axis]:
        raise node_error(
            node.label,
            f"{parameter.size} scales or zero points do not match shape {values.shape}",
            code="MX1703",
        )
    return parameter.reshape([-1 if at == axis else 1 for at in range(values.ndim)])


def dequantize(b: Builder, node: Node) -> None:
    """Converts a DequantizeLinear node applied to a constant or a quantised activation."""
    _reject_blocks(node)
    if node.inputs and node.inputs[0] in b.constants:
        b.constants[node.outputs[0]] = _quantised_constant(
            b, node, 0, int_attribute(node, "axis", 1)
        )
        return
    b.bind(node, replace(_quantised_input(b, node), stored=False))


def _quantised_constant(b: Builder, node: Node, index: int, axis: int) -> Weights:
    """Returns a quantised constant and its scales, with the zero point subtracted."""
    values, scale, zero = b.raw(node, index), b.raw(node, index + 1), b.raw(node, index + 2)
    if values is None or scale is None or values.dtype.kind not in "iu":
        raise node_error(node.label, f"input {index} must be quantised", code="MX1703")
    # The scale of a dead channel, or of its bias, can underflow to zero.
    if not _positive(scale[scale != 0]):
        raise node_error(node.label, "scales must be finite and not negative", code="MX1703")
    _broadcast_along(node, values, scale, axis)
    zeros = _broadcast_along(node, values, np.zeros(1, np.int64) if zero is None else zero, axis)
    axis += values.ndim if axis < 0 else 0
    ints = values.astype(np.int64) - zeros.astype(np.int64)
    return Weights(ints, scale.astype(np.float64).reshape(-1), axis)


def _quantised_input(b: Builder, node: Node) -> TensorRef:
    """Returns a node's first input, which must be quantised, checking its scale and zero point."""
    ref = b.ref(node, 0, stored=True)
    scale, zero = b.raw(node, 1), b.raw(node, 2)
    if scale is None or scale.dtype.kind != "f":
        raise node_error(node.label, "missing floating-point scale", code="MX1703")
    if zero is None:
        # An omitted zero point is 0, with the input's dtype.
        known = b.flow.known_grid(ref.tensor)
        dtype = b.graph.input.dtype if known is None else known.dtype
        zero = np.zeros(1, dtype)
    if zero.size != 1:
        raise node_error(node.label, f"activation has {zero.size} zero points, expected 1")
    grid = grid_of(zero.dtype, scale, int(zero.reshape(-1)[0]), node.label)
    if ref.tensor == 0 and b.flow.input_grid is None:
        b.flow.input_grid = grid
    if b.flow.known_grid(ref.tensor) != grid:
        raise node_error(
            node.label,
            f"scale {grid.scale:.6g} and zero point {grid.zero} differ from those used to quantise "
            "the input",
            code="MX1703",
        )
    return ref


def qlinear_matmul(b: Builder, node: Node) -> None:
    if len(node.inputs) != 8:
        raise node_error(node.label, f"expected 8 inputs, got {len(node.inputs)}", code="MX1703")
    if node.inputs[3] in b.refs:
        raise node_error(
            node.label,
            "a product of two activations is not supported",
            "make the second operand a constant",
        )
    ref = _quantised_input(b, node)
    output = b.dense(node, ref, _quantised_constant(b, node, 3, 1), None)
    b.append_elementwise(node, output, FakeQuantise(_grid(b, node, 6)))


def qlinear_conv(b: Builder, node: Node) -> None:
    if len(node.inputs) not in (8, 9):
        raise node_error(
            node.label, f"expected 8 or 9 inputs, got {len(node.inputs)}", code="MX1703"
        )
    ref = _quantised_input(b, node)
    weights, bias = _quantised_constant(b, node, 3, 0), b.constant(node, 8)
    if bias is not None:
        assert weights.scale is not None
        bias = per_channel_bias(node, bias, weights.values.shape[:1])
        bias = Weights(bias.values, weights.scale * b.flow.grid_of(ref.tensor).scale, 0)
    output = b.conv(node, ref, weights, bias)
    b.append_elementwise(node, output, FakeQuantise(_grid(b, node, 6)))
