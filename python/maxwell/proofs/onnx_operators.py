"""Handlers that convert each supported ONNX operator to `Flow` steps.

A `Flow` is a list of steps, each a linear operation followed by elementwise functions. A handler
takes its inputs from the `Builder` (`b`), and then adds a step (Gemm), extends the step that made
its input (Relu) or changes only the shape in which a tensor is seen (Reshape). Its `ref` is such a
tensor, without the batch axis: `stored` if it holds integers, and `sole` if no other node reads it.

Unsupported operators and options raise an error that names the node. Optional attributes use the
defaults from the ONNX operator documentation.
"""

from __future__ import annotations

from dataclasses import replace
from math import inf, prod
from typing import TYPE_CHECKING, Final, cast

from maxwell.proofs import onnx_quantised_operators
from maxwell.proofs.ir import (
    AddPart,
    ConvPart,
    DensePart,
    Flow,
    PoolPart,
    Step,
    TensorRef,
    Weights,
    node_error,
)
from maxwell.proofs.ir_builder import Builder, per_channel_bias, reshape_hint
from maxwell.proofs.onnx_attributes import (
    float_attribute,
    int_attribute,
    ints_attribute,
    strides_and_pads,
    string_attribute,
    window_count,
)
from maxwell.proofs.quantise import Clamp, FakeQuantise, SmoothActivation

if TYPE_CHECKING:
    from maxwell.proofs.ir_builder import Handler
    from maxwell.proofs.model import Pair
    from maxwell.proofs.onnx_file import Node, OnnxGraph

FLOAT_MAX: Final = 3.4028234663852886e38
"""The largest single-precision number."""


def build(graph: OnnxGraph) -> Flow:
    """Converts an ONNX graph to a `Flow`.

    Raises:
        ProofError: MX1702 for an unsupported operator or option; MX1703 for incompatible shapes.
            The message names the node.
    """
    return Builder(graph, HANDLERS).build()


def _gemm(b: Builder, node: Node) -> None:
    if int_attribute(node, "transA", 0):
        raise node_error(
            node.label, "transA = 1 is not supported", "transpose only the second operand"
        )
    ref, weights = b.ref(node, 0), b.constant(node, 1)
    if weights is None or len(ref.shape) != 1:
        raise node_error(
            node.label, f"invalid input shape {ref.shape}: expected [N, K]", code="MX1703"
        )
    if int_attribute(node, "transB", 0) and weights.values.ndim == 2:
        weights = weights.transposed()
    bias = b.constant(node, 2)
    output = b.dense(
        node,
        ref,
        weights.times(float_attribute(node, "alpha", 1.0)),
        None if bias is None else per_channel_bias(node, bias, weights.values.shape[-1:]),
    )
    step = b.flow.steps[-1]
    if step.bias is not None:
        step.bias = step.bias.times(float_attribute(node, "beta", 1.0))
    b.bind(node, output)


def _matmul(b: Builder, node: Node) -> None:
    if len(node.inputs) == 2 and node.inputs[0] in b.refs and node.inputs[1] in b.refs:
        raise node_error(
            node.label,
            "a product of two activations is not supported",
            "make the second operand a constant",
        )
    weights = b.constant(node, 1)
    assert weights is not None or len(node.inputs) < 2
    if weights is None:
        raise node_error(node.label, "missing second operand", code="MX1703")
    b.bind(node, b.dense(node, b.ref(node, 0), weights, None))


def _conv(b: Builder, node: Node) -> None:
    weights, bias = b.constant(node, 1), b.constant(node, 2)
    if weights is None:
        raise node_error(node.label, "missing weights", code="MX1703")
    if bias is not None:
        bias = per_channel_bias(node, bias, weights.values.shape[:1])
    b.bind(node, b.conv(node, b.ref(node, 0), weights, bias))


def _add(b: Builder, node: Node) -> None:
    if len(node.inputs) != 2:
        raise node_error(node.label, f"expected 2 inputs, got {len(node.inputs)}", code="MX1703")
    constant = [name for name in node.inputs if name in b.constants]
    if constant:
        index = 1 - node.inputs.index(constant[0])
        _add_constant(b, node, b.ref(node, index), b.constants[constant[0]])
        return
    refs = b.ref(node, 0), b.ref(node, 1)
    shapes = [b.flow.shape_of(ref.tensor) for ref in refs]
    if refs[0].shape != refs[1].shape:
        raise node_error(
            node.label,
            f"cannot add shape {refs[1].shape} to {refs[0].shape}",
            "add tensors of the same shape; broadcasting is not supported",
        )
    if shapes[0] != shapes[1]:
        reshaped = refs[0] if shapes[0] != refs[0].shape else refs[1]
        raise node_error(
            node.label,
            f"cannot add tensors that were reshaped from {shapes[0]} and {shapes[1]}",
            reshape_hint(reshaped),
        )
    reads = refs[0].tensor, refs[1].tensor
    output = b.flow.add(Step(AddPart(), node.label, reads, shapes[0]))
    b.bind(node, TensorRef(output.tensor, refs[0].shape))


def _add_constant(b: Builder, node: Node, ref: TensorRef, constant: Weights) -> None:
    """Folds an added constant into the bias of the preceding dense or convolution step."""
    step = b.flow.steps[ref.tensor - 1] if ref.tensor else None
    if step is None or not ref.sole or step.fns or not isinstance(step.part, DensePart | ConvPart):
        raise node_error(
            node.label,
            "a constant can only be added directly to a Gemm, MatMul or Conv result that has no "
            "other use",
            "add the constant to the input outside the model"
            if step is None
            else "fold the constant into the bias of the Gemm or Conv before or after this node",
        )
    axis = 0 if isinstance(step.part, ConvPart) else -1
    bias = per_channel_bias(node, constant, ref.shape, step.shape, axis)
    if step.bias is None:
        step.bias = bias
    else:
        step.bias = Weights(step.bias.real() + bias.real())
    b.bind(node, ref)


def _relu(b: Builder, node: Node) -> None:
    _clamp(b, node, 0.0, inf)


def _clip(b: Builder, node: Node) -> None:
    if b.graph.opset >= 11:
        lo, hi = b.scalar(node, 1), b.scalar(node, 2)
    else:
        lo, hi = float_attribute(node, "min", -inf), float_attribute(node, "max", inf)
    lo, hi = -inf if lo is None else lo, inf if hi is None else hi
    # ONNX applies the maximum last, so every value becomes `hi` if `lo > hi`.
    lo = min(lo, hi)
    if lo > FLOAT_MAX or hi < -FLOAT_MAX:
        raise node_error(
            node.label, f"clip range {lo} to {hi} contains no finite value", code="MX1703"
        )
    _clamp(b, node, lo, hi)


def _clamp(b: Builder, node: Node, lo: float, hi: float) -> None:
    """Clamps a tensor. If it is quantised, the bounds are in quantised units."""
    ref = b.ref(node, 0, stored=None)
    if not ref.stored:
        b.append_elementwise(node, ref, Clamp(lo, hi))
        return
    grid = b.flow.known_grid(ref.tensor)
    if grid is None:
        raise node_error(
            node.label,
            "the scale of the quantised input is unknown",
            b.dequantise_hint(ref),
        )
    real = Clamp((lo - grid.zero) * grid.scale, (hi - grid.zero) * grid.scale)
    b.append_elementwise(node, ref, real, FakeQuantise(grid))


def _curve(b: Builder, node: Node) -> None:
    name = node.op
    if name == "Gelu":
        mode = string_attribute(node, "approximate", "none")
        if mode not in ("none", "tanh"):
            raise node_error(node.label, f"invalid attribute approximate = {mode!r}", code="MX1703")
        name = "Gelu" if mode == "none" else "Gelu(tanh)"
    b.append_elementwise(node, b.ref(node, 0), SmoothActivation(name))


def _flatten(b: Builder, node: Node) -> None:
    ref = b.ref(node, 0, stored=None)
    axis = int_attribute(node, "axis", 1)
    axis += len(ref.shape) + 1 if axis < 0 else 0
    if axis == 0 and b.flow.file_batch == 1:
        axis = 1
    if not 1 <= axis <= len(ref.shape) + 1 or prod(ref.shape[: axis - 1]) != 1:
        raise node_error(
            node.label, f"axis = {axis} mixes the batch with other axes", "use axis = 1"
        )
    b.bind(node, replace(ref, shape=(prod(ref.shape),)))


def _reshape(b: Builder, node: Node) -> None:
    """Reshapes all axes but the batch. A size of 0 copies the old size, and -1 takes the rest."""
    ref, target = b.ref(node, 0, stored=None), b.raw(node, 1)
    if target is None or target.ndim != 1 or target.dtype.kind != "i" or not target.size:
        raise node_error(node.label, "target shape must be a constant list", code="MX1703")
    copy_zero = not int_attribute(node, "allowzero", 0)
    sizes = [int(size) for size in target.tolist()]
    for index, size in enumerate(sizes):
        if size == 0 and copy_zero and 0 < index <= len(ref.shape):
            sizes[index] = ref.shape[index - 1]
    first, rest = sizes[0], sizes[1:]
    batch = b.flow.file_batch
    elements = prod(ref.shape)
    if -1 in rest and rest.count(-1) == 1 and first != -1:
        known = prod(size for size in rest if size != -1)
        rest = [elements // max(1, known) if size == -1 else size for size in rest]
    keeps_batch = first == -1 or (first == 0 and copy_zero) or first == batch
    if not keeps_batch or any(size < 1 for size in rest) or prod(rest) != elements or not rest:
        raise node_error(
            node.label,
            f"cannot reshape [N, {', '.join(map(str, ref.shape))}] to {[int(s) for s in target]}",
            "leave the first (batch) axis unchanged",
        )
    b.bind(node, replace(ref, shape=tuple(rest)))


def _pool(b: Builder, node: Node) -> None:
    ref = b.ref(node, 0)
    image = b.image(node, ref)
    if node.op == "GlobalAveragePool":
        kernel, strides, pads = (image[1], image[2]), (1, 1), (0, 0, 0, 0)
    else:
        kernel = cast("Pair", ints_attribute(node, "kernel_shape", (0, 0)))
        strides, pads = strides_and_pads(node, image, kernel)
        if int_attribute(node, "ceil_mode", 0) and any(
            (size + before + after - k) % stride
            for size, before, after, k, stride in zip(
                image[1:], pads[:2], pads[2:], kernel, strides, strict=True
            )
        ):
            raise node_error(
                node.label,
                "ceil_mode = 1 is not supported when a window extends past the input",
                "use ceil_mode = 0",
            )
        if any(pads) and not int_attribute(node, "count_include_pad", 0):
            raise node_error(
                node.label,
                f"pads {pads} with count_include_pad = 0 are not supported",
                "set count_include_pad = 1 so that all windows have the same divisor",
            )
    shape = (image[0], *window_count(node, image, kernel, strides, pads))
    part = PoolPart(kernel, strides, pads)
    b.bind(node, b.flow.add(Step(part, node.label, (ref.tensor,), shape)))


HANDLERS: Final[dict[str, Handler]] = {
    "Add": _add,
    "AveragePool": _pool,
    "Clip": _clip,
    "Conv": _conv,
    "DequantizeLinear": onnx_quantised_operators.dequantize,
    "Flatten": _flatten,
    "Gelu": _curve,
    "Gemm": _gemm,
    "GlobalAveragePool": _pool,
    "MatMul": _matmul,
    "QLinearConv": onnx_quantised_operators.qlinear_conv,
    "QLinearMatMul": onnx_quantised_operators.qlinear_matmul,
    "QuantizeLinear": onnx_quantised_operators.quantize,
    "Relu": _relu,
    "Reshape": _reshape,
    "Sigmoid": _curve,
    "Tanh": _curve,
}
"""Handler for each supported operator. Constant nodes are handled by `onnx_file`."""
