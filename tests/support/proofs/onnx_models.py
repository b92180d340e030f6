"""Helpers that build small ONNX test models and run them on the reference evaluator."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, cast

import numpy as np
from onnx import NodeProto, TensorProto, helper, numpy_helper

from maxwell.proofs.importer import Network, from_graph
from maxwell.proofs.onnx_file import parse_onnx
from maxwell.proofs.quantisation_calibration import Options
from support.proofs.onnx_oracle import evaluate

Array = Any


@dataclass
class OnnxModelBuilder:
    """A fluent builder for ONNX test models."""

    shape: list[Any]
    """Shape of the input `x`, batch axis first."""
    nodes: list[NodeProto] = field(default_factory=list[NodeProto])
    constants: dict[str, Array] = field(default_factory=dict[str, Array])
    opset: int = 20
    dtype: int = TensorProto.FLOAT
    output_dtype: int = TensorProto.FLOAT

    def node(self, op: str, *inputs: str, to: str = "y", **attributes: Any) -> OnnxModelBuilder:
        """Appends a node named `n_{to}` whose output is `to`."""
        self.nodes.append(helper.make_node(op, list(inputs), [to], name=f"n_{to}", **attributes))
        return self

    def constant(self, name: str, values: Array) -> OnnxModelBuilder:
        self.constants[name] = np.asarray(values)
        return self

    def grid(self, name: str, scale: float, zero: int, dtype: str = "int8") -> OnnxModelBuilder:
        """Adds a scale `NAME_s` and a zero point `NAME_z`."""
        self.constant(f"{name}_s", np.float32(scale))
        return self.constant(f"{name}_z", np.asarray(zero, dtype))

    def qdq(self, source: str, grid: str, to: str) -> OnnxModelBuilder:
        """Appends QuantizeLinear and DequantizeLinear."""
        self.node("QuantizeLinear", source, f"{grid}_s", f"{grid}_z", to=f"{to}_q")
        return self.node("DequantizeLinear", f"{to}_q", f"{grid}_s", f"{grid}_z", to=to)

    def model(self, output: str = "y") -> Any:
        """Builds the model without validation, since some tests need invalid models."""
        graph = helper.make_graph(
            self.nodes,
            "g",
            [helper.make_tensor_value_info("x", self.dtype, self.shape)],
            [helper.make_tensor_value_info(output, self.output_dtype, None)],
            [numpy_helper.from_array(v, k) for k, v in self.constants.items()],
        )
        model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", self.opset)])
        model.ir_version = 9
        return model

    def bytes(self, output: str = "y") -> bytes:
        """Returns the serialised ONNX file."""
        return cast(bytes, self.model(output).SerializeToString())

    def network(self, *, bits: int | None = None, samples: Array = None, **options: Any) -> Network:
        """Imports the model."""
        return from_graph(
            parse_onnx(self.bytes(), name="g"),
            calibration=samples,
            options=Options(**options),
            multiplier_bits=bits,
        )

    def oracle(self, x: Array) -> Array:
        """Runs the model on the ONNX reference evaluator."""
        return evaluate(self.model(), x)


def random_ints(rng: np.random.Generator, shape: tuple[int, ...], dtype: str = "int8") -> Array:
    """Returns random integers spanning the dtype; about 10% are its minimum, maximum or 0."""
    limits = np.iinfo(dtype)
    values = rng.integers(limits.min, limits.max + 1, shape, dtype=np.int64)
    corners = rng.choice([limits.min, limits.max, 0], shape)
    return np.where(rng.random(shape) < 0.1, corners, values).astype(dtype)
