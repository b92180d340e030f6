"""Parses and validates untrusted ONNX files.

Declared sizes are checked against the actual data before allocation, external data is rejected, and
tensors must be defined before use, which rules out cycles. Only this module imports `onnx`; the
rest of the package uses numpy arrays and the dataclasses defined here.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import islice
from math import prod
from typing import TYPE_CHECKING, Final, cast

import numpy as np

from maxwell.errors import ProofError
from maxwell.proofs.onnx_architectures import reject_known_architectures
from maxwell.proofs.optional_imports import import_optional

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from pathlib import Path

    from numpy.typing import NDArray
    from onnx import AttributeProto, GraphProto, ModelProto, NodeProto, TensorProto, ValueInfoProto

FILE_BYTES_MAX: Final = 256 * 1024 * 1024
"""File size limit, enough for 64 M float32 weights. Protobuf's own limit is 2 GiB."""

NODES_MAX: Final = 4_096
NODES_SCANNED_MAX: Final = 4 * NODES_MAX
"""Nodes searched for a known architecture. Exported transformers often exceed `NODES_MAX`."""

DIMS_MAX: Final = 8
ELEMENTS_MAX: Final = 1 << 26
"""Maximum elements per tensor: 64 Mi, or 512 MiB in the importer's widest dtype."""

OPSET_MIN: Final = 7
OPSET_MAX: Final = 26
"""Latest opset whose changes to the supported operators have been checked."""

_FLOAT, _UINT8, _INT8, _UINT16, _INT16, _INT32, _INT64, _DOUBLE = 1, 2, 3, 4, 5, 6, 7, 11
_DTYPES: Final = {
    _FLOAT: np.dtype("<f4"),
    _UINT8: np.dtype("u1"),
    _INT8: np.dtype("i1"),
    _UINT16: np.dtype("<u2"),
    _INT16: np.dtype("<i2"),
    _INT32: np.dtype("<i4"),
    _INT64: np.dtype("<i8"),
    _DOUBLE: np.dtype("<f8"),
}
"""NumPy dtype for each supported ONNX element type."""


def element_type(number: int) -> np.dtype[np.generic] | None:
    return _DTYPES.get(number)


@dataclass(frozen=True, slots=True)
class Node:
    """One operator of a graph; an omitted optional input is an empty name."""

    op: str
    name: str
    """The node's name, falling back to the name of its first output."""
    inputs: tuple[str, ...]
    outputs: tuple[str, ...]
    attributes: Mapping[str, object] = field(default_factory=dict[str, object])

    @property
    def label(self) -> str:
        """The node's label in error messages, such as `node 'conv1' (Conv)`."""
        return f"node {self.name!r} ({self.op})"


@dataclass(frozen=True, slots=True)
class Port:
    """An input or output of the whole graph."""

    name: str
    shape: tuple[int | None, ...]
    """Dimension sizes, with None for dynamic dimensions."""
    dtype: np.dtype[np.generic]


@dataclass(frozen=True, slots=True)
class OnnxGraph:
    """A validated ONNX graph with one non-constant input and one output."""

    name: str
    opset: int
    nodes: tuple[Node, ...]
    constants: Mapping[str, NDArray[np.generic]]
    input: Port
    output: Port


def read_bytes(path: Path) -> bytes:
    """Reads a regular file of at most `FILE_BYTES_MAX` bytes.

    Raises:
        ProofError: MX1701 if it is unreadable, too large or not a regular file.
    """
    try:
        size = path.stat().st_size
        if not path.is_file():
            raise ProofError(f"not a file: {path}", code="MX1701")
        if size > FILE_BYTES_MAX:
            raise ProofError(
                f"{path} is too large: {size:,} bytes (maximum {FILE_BYTES_MAX:,})",
                code="MX1701",
                hint="use a model with fewer weights; import a transformer from its original "
                "checkpoint with `maxwell model register hf:NAME`",
            )
        return path.read_bytes()
    except OSError as error:
        raise ProofError(
            f"failed to read {path}: {error.strerror or error}",
            code="MX1701",
            hint="pass the path of a readable .onnx file",
        ) from error


def parse_onnx(data: bytes, *, name: str = "model") -> OnnxGraph:
    """Parses and validates the contents of an ONNX file.

    Raises:
        ProofError: MX1701 if they are not ONNX, MX1702 for an operator from a custom domain,
            MX1703 for a malformed or oversized graph, or MX1709 for external data.
    """
    model: ModelProto = import_optional("onnx").ModelProto()
    try:
        model.ParseFromString(data)
    # Exception types vary between protobuf implementations; report all as invalid input.
    except Exception as error:
        raise ProofError(
            f"{name}: invalid or truncated ONNX file: {error}",
            code="MX1701",
            hint="export the model again, or inspect the file with `onnx.checker`",
        ) from error
    if not model.HasField("graph") or not model.graph.node:
        raise ProofError(
            f"{name}: file contains no graph",
            code="MX1701",
            hint="check that the file is an ONNX model",
        )
    _check_architecture(model.graph, name)
    _reject_unsupported(model, name)
    return _graph(model.graph, _opset(model, name), name)


def is_standard_operator(op: object) -> bool:
    """Returns whether ONNX defines an operator. Protobuf passes invalid UTF-8 names as bytes."""
    return isinstance(op, str) and bool(import_optional("onnx").defs.has(op))


def _check_architecture(graph: GraphProto, name: str) -> None:
    """Rejects transformers and ResNets before any weights are decoded."""
    nodes = [
        _bare_node(proto, at) for at, proto in enumerate(islice(graph.node, NODES_SCANNED_MAX))
    ]
    constants = {tensor.name for tensor in graph.initializer}
    inputs = [entry.name for entry in graph.input if entry.name not in constants]
    reject_known_architectures(nodes, inputs, name)


def _opset(model: ModelProto, name: str) -> int:
    """Returns the opset version of the default ONNX domain."""
    versions = [entry.version for entry in model.opset_import if entry.domain in ("", "ai.onnx")]
    if len(versions) != 1 or not OPSET_MIN <= versions[0] <= OPSET_MAX:
        raise ProofError(
            f"{name}: invalid operator set ({versions or 'missing'}): expected one version from "
            f"{OPSET_MIN} to {OPSET_MAX}",
            code="MX1703",
            hint=f"export with an opset from 13 to {OPSET_MAX}",
        )
    return versions[0]


def _reject_unsupported(model: ModelProto, name: str) -> None:
    if model.functions:
        raise ProofError(
            f"{name}: local functions are not supported: {model.functions[0].name!r}",
            code="MX1702",
            hint="inline the functions with `onnx.inliner` before importing",
        )
    graph = model.graph
    if graph.sparse_initializer:
        raise ProofError(f"{name}: sparse initializers are not supported", code="MX1702")
    if len(graph.node) > NODES_MAX:
        raise ProofError(
            f"{name}: graph has {len(graph.node)} nodes (maximum {NODES_MAX})", code="MX1703"
        )


def _graph(graph: GraphProto, opset: int, name: str) -> OnnxGraph:
    constants = {tensor.name: _tensor(tensor, "initializer") for tensor in graph.initializer}
    if len(constants) != len(graph.initializer):
        raise ProofError(f"{name}: duplicate initializer name", code="MX1703")
    nodes: list[Node] = []
    for index, proto in enumerate(graph.node):
        node = _node(proto, index)
        if node.op == "Constant":
            constants[node.outputs[0]] = _constant(node)
        else:
            nodes.append(node)
    inputs = [_port(entry) for entry in graph.input if entry.name not in constants]
    if len(inputs) != 1 or len(graph.output) != 1:
        raise ProofError(
            f"{name}: graph has {len(inputs)} inputs and {len(graph.output)} outputs, expected one "
            "of each",
            code="MX1703",
            hint="export the model with one input and one output",
        )
    _check_order(nodes, constants, inputs[0].name, graph.output[0].name, name)
    return OnnxGraph(name, opset, tuple(nodes), constants, inputs[0], _port(graph.output[0]))


def _check_order(
    nodes: Iterable[Node], constants: Mapping[str, object], source: str, sink: str, name: str
) -> None:
    """Checks that every tensor is defined once and before use, which rules out cycles."""
    defined = {source, *constants}
    if source in constants:
        raise ProofError(f"{name}: input {source!r} is also defined as a constant", code="MX1703")
    for node in nodes:
        for used in node.inputs:
            if used and used not in defined:
                raise ProofError(
                    f"{node.label}: input {used!r} is not produced by any earlier node",
                    code="MX1703",
                    hint="sort the graph topologically and remove any cycle",
                )
        for output in filter(None, node.outputs):
            if output in defined:
                raise ProofError(f"{node.label}: tensor {output!r} is defined twice", code="MX1703")
            defined.add(output)
    if sink not in defined:
        raise ProofError(f"{name}: no node produces the output {sink!r}", code="MX1703")


def _bare_node(proto: NodeProto, index: int) -> Node:
    """Returns an unvalidated node without its attributes."""
    outputs = tuple(proto.output)
    name = proto.name or (outputs[0] if outputs else f"#{index}")
    return Node(proto.op_type, name, tuple(proto.input), outputs)


def _node(proto: NodeProto, index: int) -> Node:
    node = _bare_node(proto, index)
    if proto.domain not in ("", "ai.onnx"):
        raise ProofError(
            f"{node.label}: unsupported operator domain {proto.domain!r}",
            code="MX1702",
            hint="use only standard ONNX operators: export without onnxruntime's graph "
            "optimisations, and quantise in QDQ format",
        )
    if not node.outputs or not node.outputs[0]:
        raise ProofError(f"{node.label}: missing output", code="MX1703")
    attributes = {entry.name: _attribute(entry, node) for entry in proto.attribute}
    if len(attributes) != len(proto.attribute):
        raise ProofError(f"{node.label}: duplicate attribute", code="MX1703")
    return Node(node.op, node.name, node.inputs, node.outputs, attributes)


def _attribute(proto: AttributeProto, node: Node) -> object:
    """Returns an attribute's value. Rejects subgraphs and tensor lists."""
    kind = proto.type
    if kind == proto.FLOAT:
        return float(proto.f)
    if kind == proto.INT:
        return int(proto.i)
    if kind == proto.STRING:
        return proto.s.decode("utf-8", "replace")
    if kind == proto.TENSOR:
        return _tensor(proto.t, node.label)
    if kind == proto.FLOATS:
        return tuple(float(value) for value in proto.floats)
    if kind == proto.INTS:
        return tuple(int(value) for value in proto.ints)
    raise ProofError(
        f"{node.label}: attribute {proto.name!r} has an unsupported type",
        code="MX1702",
        hint="remove control flow (If, Loop, Scan) from the model"
        if kind in (proto.GRAPH, proto.GRAPHS)
        else "remove this node from the model",
    )


def _constant(node: Node) -> NDArray[np.generic]:
    for key, value in node.attributes.items():
        if key == "value" and isinstance(value, np.ndarray):
            return cast("NDArray[np.generic]", value)
        if key in ("value_float", "value_floats"):
            return np.asarray(value, np.float32)
        if key in ("value_int", "value_ints"):
            return np.asarray(value, np.int64)
    raise ProofError(f"{node.label}: constant has no numeric value", code="MX1702")


def _port(info: ValueInfoProto) -> Port:
    kind = info.type.tensor_type
    dtype = _DTYPES.get(kind.elem_type)
    if dtype is None:
        raise ProofError(
            f"{info.name!r}: element type {kind.elem_type} is not supported",
            code="MX1702",
            hint="use float32, int8, uint8, int16 or uint16",
        )
    dims = kind.shape.dim
    sizes = tuple(int(dim.dim_value) if dim.HasField("dim_value") else None for dim in dims)
    _check_shape(tuple(1 if size is None else size for size in sizes), repr(info.name))
    return Port(info.name, sizes, dtype)


def _check_shape(shape: tuple[int, ...], what: str) -> int:
    """Returns a shape's element count, rejecting invalid or oversized shapes."""
    elements = prod(shape)
    if len(shape) > DIMS_MAX or any(size < 0 for size in shape) or elements > ELEMENTS_MAX:
        raise ProofError(
            f"{what}: invalid shape {_format_shape(shape)}: expected non-negative sizes, at most "
            f"{DIMS_MAX} axes and at most {ELEMENTS_MAX:,} elements",
            code="MX1703",
        )
    return elements


def _format_shape(shape: tuple[int, ...]) -> str:
    return "×".join(str(size) for size in shape[:12]) + ("×…" if len(shape) > 12 else "")


def _tensor(proto: TensorProto, what: str) -> NDArray[np.generic]:
    """Decodes a tensor after checking its declared shape against the data size."""
    label = f"{what} {proto.name!r}" if proto.name else what
    if proto.data_location == proto.EXTERNAL or proto.external_data:
        where = next((e.value for e in proto.external_data if e.key == "location"), "elsewhere")
        raise ProofError(
            f"{label}: external data is not supported: {where!r}",
            code="MX1709",
            hint="embed the weights in the model file with `onnx.save(m, path)`",
        )
    dtype = _DTYPES.get(proto.data_type)
    if dtype is None:
        raise ProofError(
            f"{label}: element type {proto.data_type} is not supported",
            code="MX1702",
            hint="use float32, double, int8, uint8, int16, uint16, int32 or int64",
        )
    shape = tuple(int(size) for size in proto.dims)
    elements = _check_shape(shape, label)
    if proto.raw_data:
        have = len(proto.raw_data)
        if have != elements * dtype.itemsize:
            raise _wrong_size(label, shape, f"{have:,} bytes")
        flat: NDArray[np.generic] = np.frombuffer(proto.raw_data, dtype)
    else:
        values = _typed_values(proto)
        if len(values) != elements:
            raise _wrong_size(label, shape, f"{len(values):,} elements")
        # Avoid an intermediate Python list, which would take 32 bytes per element.
        flat = np.fromiter(values, np.float64 if dtype.kind == "f" else np.int64, elements)
        if dtype.kind != "f" and elements:
            limits = np.iinfo(dtype.name)
            if int(flat.min()) < limits.min or int(flat.max()) > limits.max:
                raise ProofError(f"{label}: an element is out of range for {dtype}", code="MX1703")
        flat = flat.astype(dtype)
    return flat.reshape(shape)


def _typed_values(proto: TensorProto) -> Sequence[int] | Sequence[float]:
    if proto.data_type == _FLOAT:
        return proto.float_data
    if proto.data_type == _DOUBLE:
        return proto.double_data
    return proto.int64_data if proto.data_type == _INT64 else proto.int32_data


def _wrong_size(label: str, shape: tuple[int, ...], have: str) -> ProofError:
    return ProofError(
        f"{label}: declared shape is {_format_shape(shape) or 'scalar'}, but the file contains "
        f"{have}",
        code="MX1703",
        hint="export the model again; the file is corrupt or has been tampered with",
    )
