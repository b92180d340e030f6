"""Converts an ONNX graph to the `Flow` intermediate representation.

This module has the logic shared by the handlers in `onnx_operators` and `onnx_quantised_operators`:
resolving inputs, adding linear steps and fusing elementwise functions into the preceding step. For
example, Conv, Relu and QuantizeLinear become one `Step` with two functions. Tensor 0 is the model's
input, and step i makes tensor i + 1. A handler reads its inputs with `ref` or `constant`, adds or
extends a step, and names the result with `bind`.

A `TensorRef` is `stored` while it holds quantised integers, and `sole` if no other node reads it,
which fusing requires. A reshape adds no step and changes only the `shape` of the reference, so the
*base shape*, in which the tensor was computed, can differ from the shape that ONNX sees.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from math import isnan, prod
from typing import TYPE_CHECKING, Final, cast

import numpy as np

from maxwell.errors import choices_hint
from maxwell.proofs.ir import (
    ConvPart,
    DensePart,
    Flow,
    IdentityPart,
    Step,
    TensorRef,
    Weights,
    node_error,
)
from maxwell.proofs.onnx_attributes import (
    int_attribute,
    ints_attribute,
    pad_kernel,
    strides_and_pads,
    window_count,
)
from maxwell.proofs.onnx_file import is_standard_operator
from maxwell.proofs.quantise import ElementwiseFn, FakeQuantise

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import NDArray

    from maxwell.proofs.model import Shape
    from maxwell.proofs.onnx_file import Node, OnnxGraph

_STATIC_QUANTISATION: Final = (
    "import the floating-point model, or quantise it statically in QDQ format"
)
_OPERATOR_HINTS: Final = {
    "BatchNormalization": "fold batch normalisation into the preceding Conv or Gemm when exporting",
    "ConvInteger": _STATIC_QUANTISATION,
    "DynamicQuantizeLinear": _STATIC_QUANTISATION,
    "MatMulInteger": _STATIC_QUANTISATION,
}
"""Advice for unsupported operators that a different export avoids."""


class Builder:
    """Builds a `Flow` from ONNX nodes, mapping each ONNX name to a tensor or constant."""

    def __init__(self, graph: OnnxGraph, handlers: Mapping[str, Handler]) -> None:
        shape = graph.input.shape
        label = f"input {graph.input.name!r}"
        if len(shape) < 2:
            raise node_error(
                label,
                f"shape {shape} has no batch axis",
                "export the model with input shape [N, …]",
            )
        if any(size is None or size < 1 for size in shape[1:]):
            raise node_error(
                label, f"only the first axis may be dynamic, got {shape}", "export with fixed sizes"
            )
        self.graph = graph
        self._handlers = handlers
        base_shape = cast("tuple[int, ...]", shape[1:])
        self.flow = Flow(graph.name, base_shape, shape[0])
        stored = graph.input.dtype.kind in "iu"
        self.refs: dict[str, TensorRef] = {
            graph.input.name: TensorRef(0, base_shape, stored=stored)
        }
        self.constants = {name: Weights(widen(v)) for name, v in graph.constants.items()}
        self._raw = dict(graph.constants)
        self.uses = Counter(name for node in graph.nodes for name in node.inputs)
        self.uses[graph.output.name] += 1

    def build(self) -> Flow:
        """Converts all nodes in order. Rejects a graph whose last step is not its output."""
        for node in self.graph.nodes:
            handler = self._handlers.get(node.op)
            if handler is None:
                raise node_error(node.label, "unsupported operator", self._operator_hint(node.op))
            handler(self, node)
        flow = self.flow
        ref = self.refs.get(self.graph.output.name)
        if ref is None:
            raise node_error(self.graph.output.name, "the output is a constant", code="MX1703")
        if ref.tensor == 0:  # The output is the input, but a model needs at least one step.
            fns: list[ElementwiseFn] = (
                [] if flow.input_grid is None else [FakeQuantise(flow.input_grid)]
            )
            output = flow.add(Step(IdentityPart(), "output", (0,), flow.input_shape, fns=fns))
            ref = replace(ref, tensor=output.tensor)
        if ref.tensor != len(flow.steps):
            raise node_error(
                flow.steps[-1].where,
                "result is not used by the output",
                code="MX1703",
                hint="remove unused nodes",
            )
        assert prod(flow.steps[-1].shape) == prod(ref.shape)
        flow.output_shape = ref.shape
        return flow

    def _operator_hint(self, op: str) -> str:
        if op in _OPERATOR_HINTS:
            return _OPERATOR_HINTS[op]
        # A standard operator such as Elu is not a misspelling of a supported one.
        if is_standard_operator(op):
            return "the supported operators are " + ", ".join(sorted(self._handlers))
        return choices_hint(op, self._handlers)

    def dequantise_hint(self, ref: TensorRef) -> str:
        """Returns advice for a node that needs real values but reads the integers `ref`."""
        if ref.tensor == 0 and self.graph.input.dtype.name in ("int32", "int64"):
            return "export the model with a float32 input"
        return "insert a DequantizeLinear before this node"

    def ref(self, node: Node, index: int, *, stored: bool | None = False) -> TensorRef:
        """Returns input `index` of an ONNX node, which must be a computed tensor, not a constant.

        `stored=True` requires quantised integers, False requires real values and None accepts both.
        """
        name = node.inputs[index] if index < len(node.inputs) else ""
        ref = self.refs.get(name)
        if ref is None:
            raise node_error(node.label, f"input {index} ({name!r}) must not be a constant")
        if stored is not None and ref.stored != stored:
            kind = "floating point" if ref.stored else "quantised"
            hint = self.dequantise_hint(ref) if ref.stored else None
            raise node_error(node.label, f"input {index} ({name!r}) must be {kind}", hint)
        return replace(ref, sole=ref.sole and self.uses[name] == 1)

    def constant(self, node: Node, index: int) -> Weights | None:
        """Returns a node's input, which must be a finite constant, or None if it is omitted."""
        found = self._constant(node, index)
        if found is not None and not bool(np.isfinite(found.values.astype(np.float64)).all()):
            raise node_error(
                node.label, f"input {index} contains a NaN or an infinity", code="MX1703"
            )
        return found

    def _constant(self, node: Node, index: int) -> Weights | None:
        name = node.inputs[index] if index < len(node.inputs) else ""
        if not name:
            return None
        found = self.constants.get(name)
        if found is None:
            raise node_error(
                node.label,
                f"input {index} ({name!r}) must be a constant",
                "use constant weights and shapes; products of two activations and computed shapes "
                "are not supported",
            )
        return found

    def scalar(self, node: Node, index: int) -> float | None:
        """Returns a scalar constant input, which may be infinite."""
        found = self._constant(node, index)
        if found is None:
            return None
        if found.values.size != 1:
            raise node_error(node.label, f"input {index} must be a scalar", code="MX1703")
        value = float(found.real().reshape(-1)[0])
        if isnan(value):
            raise node_error(node.label, f"input {index} is NaN", code="MX1703")
        return value

    def raw(self, node: Node, index: int) -> NDArray[np.generic] | None:
        """Returns a constant input with its original dtype."""
        name = node.inputs[index] if index < len(node.inputs) else ""
        if not name:
            return None
        found = self._raw.get(name)
        if found is None:
            raise node_error(node.label, f"input {index} ({name!r}) must be a constant")
        return found

    def fold(self, node: Node, values: NDArray[np.generic]) -> None:
        """Binds the node's output to a constant-folded value."""
        self._raw[node.outputs[0]] = values
        self.constants[node.outputs[0]] = Weights(widen(values))

    def bind(self, node: Node, ref: TensorRef) -> None:
        extra = [name for name in node.outputs[1:] if name]
        if extra:
            raise node_error(node.label, f"unsupported second output {extra[0]!r}")
        self.refs[node.outputs[0]] = ref

    def append_elementwise(self, node: Node, ref: TensorRef, *fns: ElementwiseFn) -> None:
        """Appends elementwise functions to the step that produces `ref`, or adds a new step."""
        ref = replace(ref, stored=isinstance(fns[-1], FakeQuantise))
        first = fns[0]
        is_bare_input = ref.tensor == 0 and ref.sole and self.flow.input_grid is None
        if isinstance(first, FakeQuantise) and is_bare_input:
            assert len(fns) == 1
            self.flow.input_grid = first.grid  # The node only quantises the model's input.
        elif ref.tensor > 0 and ref.sole:
            self.flow.steps[ref.tensor - 1].fns.extend(fns)
        else:
            shape = self.flow.shape_of(ref.tensor)
            step = Step(IdentityPart(), node.label, (ref.tensor,), shape, fns=list(fns))
            ref = replace(ref, tensor=self.flow.add(step).tensor, sole=True)
        self.bind(node, ref)

    def dense(
        self, node: Node, ref: TensorRef, weights: Weights, bias: Weights | None
    ) -> TensorRef:
        """Adds a multiplication by a `[K, N]` matrix along the last axis."""
        if weights.values.ndim != 2:
            raise node_error(
                node.label, f"invalid weight shape {weights.values.shape}: expected [K, N]"
            )
        k, n = weights.values.shape
        if not ref.shape or ref.shape[-1] != k:
            raise node_error(
                node.label,
                f"weight shape {k}×{n} does not match input shape {ref.shape}",
                code="MX1703",
            )
        base_shape, rows = self.flow.shape_of(ref.tensor), len(ref.shape) - 1
        if base_shape[:rows] != ref.shape[:-1] or rows >= len(base_shape):
            raise node_error(
                node.label,
                f"unsupported input: {base_shape} reshaped to {ref.shape}",
                reshape_hint(ref),
            )
        shape = (*base_shape[:rows], n)
        return self.flow.add(Step(DensePart(rows), node.label, (ref.tensor,), shape, weights, bias))

    def conv(self, node: Node, ref: TensorRef, weights: Weights, bias: Weights | None) -> TensorRef:
        if weights.values.ndim != 4:
            raise node_error(
                node.label,
                f"weights have {weights.values.ndim} axes, expected 4",
                "use a 2-D convolution",
            )
        if int_attribute(node, "group", 1) != 1:
            raise node_error(
                node.label,
                f"group = {int_attribute(node, 'group', 1)} is not supported",
                "use group = 1",
            )
        out, channels, kh, kw = weights.values.shape
        if ints_attribute(node, "kernel_shape", (kh, kw)) != (kh, kw):
            raise node_error(node.label, "kernel_shape does not match the weights", code="MX1703")
        image = self.image(node, ref)
        if image[0] != channels:
            raise node_error(
                node.label,
                f"channel count mismatch: {channels} in the weights, {image[0]} in the input",
                code="MX1703",
            )
        strides, pads = strides_and_pads(node, image, (kh, kw))
        values, pads = pad_kernel(node, weights.values, pads)
        weights = replace(weights, values=values)
        kernel = int(values.shape[2]), int(values.shape[3])
        shape = (out, *window_count(node, image, kernel, strides, pads))
        part = ConvPart(strides, pads)
        return self.flow.add(Step(part, node.label, (ref.tensor,), shape, weights, bias))

    def image(self, node: Node, ref: TensorRef) -> Shape:
        """Returns the shape of an input that must be `[C, H, W]`."""
        if len(ref.shape) != 3:
            raise node_error(
                node.label,
                f"unsupported input shape {ref.shape}",
                "use 2-D images of shape [N, C, H, W]",
            )
        self.check_not_reshaped(node, ref)
        return ref.shape

    def check_not_reshaped(self, node: Node, ref: TensorRef) -> None:
        """Rejects a reshaped tensor, unless the reshape can be applied to the model input."""
        if self.flow.shape_of(ref.tensor) == ref.shape:
            return
        if ref.tensor == 0 and ref.sole:
            self.flow.input_shape = ref.shape
            return
        raise node_error(
            node.label,
            f"unsupported input: {self.flow.shape_of(ref.tensor)} reshaped to {ref.shape}",
            reshape_hint(ref),
        )


type Handler = Callable[[Builder, "Node"], None]
"""A function that converts ONNX nodes of one operator type."""


def reshape_hint(ref: TensorRef) -> str:
    if ref.tensor == 0:
        return f"export the model with input shape [N, {', '.join(map(str, ref.shape))}]"
    return "use Reshape only to flatten a tensor to [N, K] before a Gemm or MatMul"


def widen(values: NDArray[np.generic]) -> NDArray[np.generic]:
    return values.astype(np.float64 if values.dtype.kind == "f" else np.int64)


def per_channel_bias(
    node: Node,
    constant: Weights,
    onnx_shape: Shape,
    base_shape: Shape | None = None,
    axis: int = -1,
) -> Weights:
    """Converts an added constant to a bias with one value per channel.

    ONNX broadcasting aligns trailing axes, and the batch axis comes first. A `[N, 1]` constant
    added to `[batch, N]` therefore varies per inference and is not a valid bias.

    Args:
        onnx_shape: The tensor's ONNX shape, without the batch axis.
        base_shape: The tensor's underlying shape, if it differs from `onnx_shape`.
        axis: Channel axis in the underlying shape.
    """
    base_shape = onnx_shape if base_shape is None else base_shape
    shape = constant.values.shape
    axis %= len(base_shape)
    # The constant may vary only along the channel axis. Axes are compared by size and stride
    # (`place`), so that those of length 1 make no difference. For a [C, H, W] tensor, the channel
    # axis has the place (C, H · W), which a constant of shape [C, 1, 1] matches and [W] does not.
    place = base_shape[axis], prod(base_shape[axis + 1 :])
    varying = [at for at in range(-len(shape), 0) if shape[at] != 1]
    places = [(shape[at], prod(onnx_shape[at + 1 or len(onnx_shape) :])) for at in varying]
    inside = all(at >= -len(onnx_shape) and onnx_shape[at] == shape[at] for at in varying)
    if len(shape) > len(onnx_shape) + 1 or not inside or places not in ([], [place]):
        raise node_error(
            node.label,
            f"cannot add a bias of shape {shape} to [N, {', '.join(map(str, onnx_shape))}]",
            f"use one bias value for each of the {base_shape[axis]} channels",
        )
    return Weights(
        np.broadcast_to(constant.values.reshape(-1), (base_shape[axis],)), constant.scale, 0
    )
