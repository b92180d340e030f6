"""Tests the ONNX importer's hints, and its rejection of transformers and ResNets by name."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from onnx import TensorProto, helper

from maxwell.errors import ProofError
from maxwell.proofs import load_onnx
from maxwell.proofs.importer import from_graph
from maxwell.proofs.onnx_file import parse_onnx
from support.proofs.onnx_models import OnnxModelBuilder


def rejection(recipe: OnnxModelBuilder, **options: Any) -> ProofError:
    with pytest.raises(ProofError) as caught:
        recipe.network(**options)
    return caught.value


def hint(recipe: OnnxModelBuilder, **options: Any) -> str:
    return rejection(recipe, **options).hint or ""


# --- lookup table size ---


def wide_layer() -> OnnxModelBuilder:
    recipe = OnnxModelBuilder(["N", 4096], opset=21)
    return recipe.constant("w", np.full((4096, 1), 0.01, np.float32))


def quantised_wide_layer(source: str, output: str, scale: float) -> OnnxModelBuilder:
    recipe = wide_layer().grid("x", 1 / np.iinfo(source).max, 0, source).qdq("x", "x", "r")
    return recipe.grid("y", scale, 0, output).node("MatMul", "r", "w", to="m").qdq("m", "y", "y")


@pytest.mark.parametrize("source", ["int8", "int16"])
def test_int8_output_is_advised_to_use_a_larger_scale(source: str) -> None:
    advice = hint(quantised_wide_layer(source, "int8", 0.001))
    assert "larger scale" in advice
    assert "int8" not in advice
    quantised_wide_layer(source, "int8", 0.01).network()


def test_int16_output_is_advised_to_use_int8() -> None:
    assert "output to int8" in hint(quantised_wide_layer("int8", "int16", 0.001))
    quantised_wide_layer("int8", "int8", 0.256).network()


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({}, "--calibration"),
        ({"method": "percentile"}, "--percentile"),
        ({"activation_bits": 12}, "activation_bits"),
    ],
)
def test_float_model_is_advised_to_change_calibration(options: dict[str, Any], advice: str) -> None:
    recipe = wide_layer().node("MatMul", "x", "w")
    cancelling = np.resize([1.0, -0.999], (1, 4096))
    found = hint(recipe, samples=cancelling, **options)
    assert advice in found
    assert "int8" not in found
    recipe.network(samples=np.ones((1, 4096)))


# --- other hints ---


def test_oversized_file_is_not_advised_to_use_int8(tmp_path: Path) -> None:
    """A float32 file above the size limit has too many weights in any type."""
    path = tmp_path / "gpt2.onnx"
    with path.open("wb") as file:
        file.truncate(500 * 1024 * 1024)
    with pytest.raises(ProofError) as caught:
        load_onnx(path)
    assert "int8" not in str(caught.value.hint)
    assert "hf:NAME" in str(caught.value.hint)


def test_new_opset_is_not_advised_to_use_a_later_one() -> None:
    assert "13 to 26" in hint(OnnxModelBuilder(["N", 4], opset=99).node("Relu", "x"))


@pytest.mark.parametrize(
    ("op", "advice"),
    [
        ("Elu", "supported operators"),
        ("PRelu", "supported operators"),
        ("Tan", "supported operators"),
        ("DynamicQuantizeLinear", "statically"),
        ("BatchNormalization", "fold"),
    ],
)
def test_standard_operator_is_not_treated_as_a_misspelling(op: str, advice: str) -> None:
    assert advice in hint(OnnxModelBuilder(["N", 4]).node(op, "x"))


@pytest.mark.parametrize("op", ["Relu", "Tanh"])
def test_int64_input_is_not_advised_to_dequantise(op: str) -> None:
    assert "float32 input" in hint(
        OnnxModelBuilder(["N", 4], dtype=TensorProto.INT64).node(op, "x")
    )


def test_string_attribute_is_not_called_control_flow() -> None:
    recipe = OnnxModelBuilder(["N", 4]).node("LSTM", "x", activations=["Tanh"])
    assert "control flow" not in hint(recipe)


def test_constant_added_to_the_input_has_no_preceding_layer() -> None:
    recipe = OnnxModelBuilder(["N", 4]).constant("c", np.float32(1)).node("Add", "x", "c")
    assert "outside the model" in hint(recipe)


def test_reshaped_input_is_advised_to_change_the_input_shape() -> None:
    recipe = OnnxModelBuilder(["N", 8]).constant("to", np.asarray([0, 2, 4]))
    recipe.constant("w", np.eye(4, dtype=np.float32)).node("Reshape", "x", "to", to="r")
    assert "input shape [N, 2, 4]" in hint(recipe.node("MatMul", "r", "w"))


def test_equal_shapes_are_not_advised_to_be_equal() -> None:
    recipe = OnnxModelBuilder(["N", 2, 2]).constant("w", np.eye(4, dtype=np.float32))
    recipe.node("Flatten", "x", to="f").node("Gemm", "f", "w", to="g").node("Add", "f", "g")
    assert "input shape [N, 4]" in hint(recipe)


# --- transformers ---


def attention(*between: str, product: str = "MatMul") -> OnnxModelBuilder:
    recipe = OnnxModelBuilder(["N", "tokens", 4]).node("MatMul", "x", "x", to="scores")
    source = "scores"
    for op in ("Softmax", *between):
        recipe.node(op, source, to=op)
        source = op
    return recipe.node(product, source, "x")


TRANSFORMERS = {
    "float": attention(),
    "qdq": attention("QuantizeLinear", "DequantizeLinear"),
    "dynamic": attention("DynamicQuantizeLinear", product="MatMulInteger"),
    "fused": OnnxModelBuilder(["N", 4]).node("Attention", "x", domain="com.microsoft"),
}


@pytest.mark.parametrize("case", TRANSFORMERS)
def test_transformer_is_rejected_by_name(case: str) -> None:
    error = rejection(TRANSFORMERS[case])
    assert error.code == "MX1702"
    assert "transformer" in error.message
    assert "maxwell model register hf:NAME" in str(error.hint)


def test_transformer_is_recognised_by_its_inputs_before_weights_are_read() -> None:
    model = OnnxModelBuilder(["N", 4]).constant("w", np.ones(4, np.float16)).node("If", "x").model()
    for name in ("input_ids", "attention_mask"):
        model.graph.input.append(helper.make_tensor_value_info(name, TensorProto.INT64, None))
    with pytest.raises(ProofError, match="transformer"):
        from_graph(parse_onnx(model.SerializeToString()))


def test_softmax_before_a_dense_layer_is_not_attention() -> None:
    recipe = OnnxModelBuilder(["N", 4]).constant("w", np.eye(4, dtype=np.float32))
    recipe.node("Softmax", "x", to="s").node("MatMul", "s", "w")
    assert rejection(recipe).message == "node 'n_s' (Softmax): unsupported operator"


# --- residual networks ---


def residual_network(blocks: int, last: str, **attributes: Any) -> OnnxModelBuilder:
    recipe = OnnxModelBuilder(["N", 2, 4, 4])
    recipe.constant("k", np.asarray([[0.5, -0.3], [0.2, 0.4]], np.float32).reshape(2, 2, 1, 1))
    source = "x"
    for index in range(blocks):
        recipe.node("Conv", source, "k", to=f"a{index}").node("Relu", f"a{index}", to=f"r{index}")
        recipe.node("Conv", f"r{index}", "k", to=f"b{index}")
        recipe.node("Add", source, f"b{index}", to=f"s{index}")
        source = f"s{index}"
    return recipe.node(last, source, **attributes)


def test_resnet_with_max_pooling_is_rejected_by_name() -> None:
    error = rejection(residual_network(8, "MaxPool", kernel_shape=[3, 3]))
    assert error.code == "MX1702"
    assert "ResNet" in error.message
    assert "(MaxPool)" in error.message


def test_deep_resnet_is_rejected_before_calibration() -> None:
    with pytest.raises(ProofError, match=r"ResNet.* 81 operations"):
        parse_onnx(residual_network(27, "Relu").bytes())


def test_large_resnet_is_named_whatever_fails_first() -> None:
    recipe = residual_network(8, "BatchNormalization").constant("big", np.zeros(1 << 22, np.int8))
    assert "ResNet" in rejection(recipe).message


@pytest.mark.parametrize("blocks", [1, 9, 21])
def test_small_residual_network_imports(blocks: int) -> None:
    network = residual_network(blocks, "GlobalAveragePool").network()
    assert len(network.operations) == 3 * blocks + 1


@pytest.mark.parametrize(("blocks", "op"), [(1, "MaxPool"), (9, "Softmax")])
def test_small_residual_network_gets_the_specific_error(blocks: int, op: str) -> None:
    assert rejection(residual_network(blocks, op)).message.startswith(f"node 'n_y' ({op})")
