"""Tests edge cases of the ONNX specification against the reference evaluator.

The cases cover omitted optional inputs, extreme values and unusual ranks. Nodes that cannot be
expressed as a bias or clamp must be rejected.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from onnx import TensorProto

from maxwell.errors import ProofError
from support.proofs.onnx_models import OnnxModelBuilder, random_ints

RNG = np.random.default_rng(11)
STEP = 0.0625


def real(*shape: int) -> Any:
    """Returns random int8 multiples of 1/16, which the test grids represent exactly."""
    return RNG.integers(-128, 128, shape).astype(np.float32) * np.float32(STEP)


def assert_matches_oracle(recipe: OnnxModelBuilder, x: Any) -> None:
    """Asserts that the output matches the oracle's, in units of 1/16."""
    have, want = recipe.network().run(x), recipe.oracle(x)
    assert have.shape == want.shape
    assert np.array_equal(np.rint(have / STEP), np.rint(want / STEP))


def quantised(shape: list[Any], zero: int = 0) -> OnnxModelBuilder:
    """Starts a model that quantises input `x` to int8 as `r` and defines output grid `o`."""
    recipe = OnnxModelBuilder(shape, opset=21).grid("g", STEP, zero).grid("o", STEP, 0)
    return recipe.qdq("x", "g", "r")


# --- bias broadcasting ---


def product(bias: Any, *, op: str) -> OnnxModelBuilder:
    """Builds a model that multiplies by the identity using `op` and adds a bias."""
    recipe = quantised(["N", 3, 3, 3] if op == "Conv" else ["N", 3]).constant("b", bias)
    if op == "Gemm":
        recipe.constant("w", np.eye(3, dtype=np.float32)).node("Gemm", "r", "w", "b", to="s")
    elif op == "Conv":
        recipe.constant("w", np.eye(3, dtype=np.float32).reshape(3, 3, 1, 1))
        recipe.node("Conv", "r", "w", to="m").node("Add", "m", "b", to="s")
    else:
        recipe.constant("w", np.eye(3, dtype=np.float32))
        recipe.node("MatMul", "r", "w", to="m").node("Add", "b", "m", to="s")
    return recipe.qdq("s", "o", "y")


VALUES = np.asarray([1.0, -0.5, 0.25], np.float32)


@pytest.mark.parametrize(
    ("op", "shape"),
    [
        ("Gemm", (3,)),
        ("Gemm", (1, 3)),
        ("MatMul", (3,)),
        ("MatMul", (1, 3)),
        ("Conv", (3, 1, 1)),
        ("Conv", (1, 3, 1, 1)),
    ],
)
def test_per_channel_constant_becomes_bias(op: str, shape: tuple[int, ...]) -> None:
    x = real(20, 3, 3, 3) if op == "Conv" else real(20, 3)
    assert_matches_oracle(product(VALUES.reshape(shape), op=op), x)


@pytest.mark.parametrize("op", ["Gemm", "MatMul", "Conv"])
@pytest.mark.parametrize("shape", [(), (1,), (1, 1)])
def test_scalar_bias_is_broadcast(op: str, shape: tuple[int, ...]) -> None:
    x = real(20, 3, 3, 3) if op == "Conv" else real(20, 3)
    assert_matches_oracle(product(np.full(shape, 0.75, np.float32), op=op), x)


@pytest.mark.parametrize(
    ("op", "shape"),
    [
        ("Gemm", (3, 1)),
        ("MatMul", (3, 1)),
        ("MatMul", (1, 1, 3)),
        ("Conv", (3,)),
        ("Conv", (3, 1)),
        ("Conv", (3, 1, 1, 1)),
    ],
)
def test_bias_along_non_channel_axis_is_rejected(op: str, shape: tuple[int, ...]) -> None:
    """The constant has as many values as there are channels, but along a different axis."""
    with pytest.raises(ProofError, match="of shape") as caught:
        product(VALUES.reshape(shape), op=op).network()
    assert caught.value.code == "MX1702"


def test_bias_after_reshape_must_follow_channel_axis() -> None:
    """A `[3]` bias is valid after reshaping `[N, 1, 3]` to `[N, 3]`, but not to `[N, 3, 1]`."""
    recipe = quantised(["N", 1, 3]).constant("w", np.eye(3, dtype=np.float32)).constant("b", VALUES)
    recipe.constant("to", np.asarray([0, 3], np.int64)).node("MatMul", "r", "w", to="m")
    recipe.node("Reshape", "m", "to", to="v").node("Add", "v", "b", to="s").qdq("s", "o", "y")
    assert_matches_oracle(recipe, real(20, 1, 3))
    recipe.constant("to", np.asarray([0, 3, 1], np.int64))
    with pytest.raises(ProofError, match="of shape"):
        recipe.network()


# --- quantised tensors ---


@pytest.mark.parametrize("dtype", ["int8", "uint8"])
def test_omitted_zero_point_uses_input_dtype(dtype: str) -> None:
    recipe = OnnxModelBuilder(["N", 8], opset=21).grid("g", STEP, 0, dtype)
    recipe.node("QuantizeLinear", "x", "g_s", "g_z", to="q")
    recipe.node("DequantizeLinear", "q", "g_s")
    assert_matches_oracle(recipe, real(30, 8))


@pytest.mark.parametrize("output_dtype", [None, 0, TensorProto.INT8, TensorProto.UINT8])
def test_an_output_type_without_a_zero_point(output_dtype: int | None) -> None:
    recipe = OnnxModelBuilder(["N", 8], opset=21).constant("s", np.float32(STEP))
    attributes = {} if output_dtype is None else {"output_dtype": output_dtype}
    recipe.node("QuantizeLinear", "x", "s", to="q", **attributes).node("DequantizeLinear", "q", "s")
    assert_matches_oracle(recipe, real(30, 8))


def test_an_output_type_that_contradicts_its_zero_point_is_rejected() -> None:
    recipe = OnnxModelBuilder(["N", 8], opset=21).grid("g", STEP, 0)
    recipe.node("QuantizeLinear", "x", "g_s", "g_z", output_dtype=TensorProto.UINT8)
    with pytest.raises(ProofError, match="output_dtype is uint8") as caught:
        recipe.network()
    assert caught.value.code == "MX1703"


@pytest.mark.parametrize("per_channel", [False, True])
def test_quantize_linear_on_weights_is_folded(per_channel: bool) -> None:
    """Quantisation-aware training exports float weights that feed a QuantizeLinear node."""
    recipe = quantised(["N", 6]).constant("w", RNG.uniform(-9, 9, (6, 4)).astype(np.float32))
    scales = np.asarray([1 / 16, 1 / 32, 1 / 8, 1 / 64], np.float32)
    recipe.constant("w_s", scales if per_channel else scales[0])
    recipe.constant("w_z", np.zeros(4 if per_channel else (), np.int8)).grid("o", 4, 0)
    recipe.node("QuantizeLinear", "w", "w_s", "w_z", to="wq", axis=1)
    recipe.node("DequantizeLinear", "wq", "w_s", "w_z", to="wr", axis=1)
    recipe.node("MatMul", "r", "wr", to="m").qdq("m", "o", "y")
    x = real(50, 6)
    off = np.abs(recipe.network().run(x) - recipe.oracle(x)) / 4
    assert off.max() <= 1
    assert (off == 0).mean() > 0.95


@pytest.mark.parametrize("zero", [0, -30, 17])
def test_stored_integers_are_clamped_as_integers(zero: int) -> None:
    """Bounds on a quantised tensor are stored integers, so a bound of 0 need not mean 0.0."""
    for op, bounds in (("Clip", (-20, 45)), ("Clip", (45, -20)), ("Relu", ())):
        recipe = OnnxModelBuilder(["N", 64], opset=21).grid("g", STEP, zero)
        extra = [f"c{at}" for at in range(len(bounds))]
        for name, bound in zip(extra, bounds, strict=True):
            recipe.constant(name, np.int8(bound))
        recipe.node("QuantizeLinear", "x", "g_s", "g_z", to="q").node(op, "q", *extra, to="c")
        recipe.node("DequantizeLinear", "c", "g_s", "g_z")
        assert_matches_oracle(recipe, real(20, 64))


@pytest.mark.parametrize("op", ["Add", "Sigmoid", "Gemm"])
def test_arithmetic_with_stored_integers_is_rejected(op: str) -> None:
    recipe = (
        OnnxModelBuilder(["N", 3], opset=21)
        .grid("g", STEP, 5)
        .constant("w", np.eye(3, dtype=np.int8))
    )
    recipe.node("QuantizeLinear", "x", "g_s", "g_z", to="q")
    recipe.node(op, "q", *{"Add": ["q"], "Sigmoid": [], "Gemm": ["w"]}[op], to="a")
    recipe.node("DequantizeLinear", "a", "g_s", "g_z")
    with pytest.raises(ProofError, match="must be floating point") as caught:
        recipe.network()
    assert caught.value.code == "MX1702"


# --- clamps ---


@pytest.mark.parametrize(
    ("lo", "hi"),
    [(-np.inf, 2.0), (-1.0, np.inf), (-np.inf, np.inf), (2.0, 1.0), (np.inf, 1.5), (3.0, 3.0)],
)
def test_clip_with_infinite_or_inverted_bounds(lo: float, hi: float) -> None:
    """If the minimum exceeds the maximum, every value becomes the maximum."""
    recipe = quantised(["N", 32]).constant("lo", np.float32(lo)).constant("hi", np.float32(hi))
    recipe.node("Clip", "r", "lo", "hi", to="c").qdq("c", "o", "y")
    assert_matches_oracle(recipe, real(20, 32))


def test_a_clip_that_leaves_nothing_finite_is_rejected() -> None:
    for lo, hi in ((np.inf, np.inf), (-np.inf, -np.inf), (np.nan, 1.0)):
        recipe = (
            OnnxModelBuilder(["N", 4]).constant("lo", np.float32(lo)).constant("hi", np.float32(hi))
        )
        with pytest.raises(ProofError) as caught:
            recipe.node("Clip", "x", "lo", "hi").network()
        assert caught.value.code == "MX1703"


def test_legacy_clip_accepts_infinite_bound() -> None:
    recipe = quantised(["N", 32])
    recipe.opset = 10
    recipe.node("Clip", "r", to="c", min=-1.0, max=float("inf")).qdq("c", "o", "y")
    assert_matches_oracle(recipe, real(20, 32))


# --- windows ---


@pytest.mark.parametrize(
    ("kernel", "attributes"),
    [
        ((1, 1), {"pads": [1, 1, 1, 1]}),
        ((1, 1), {"pads": [2, 0, 0, 1], "strides": [2, 3]}),
        ((3, 2), {"pads": [3, 2, 4, 5]}),
        ((2, 3), {"pads": [0, 4, 5, 0], "strides": [3, 2]}),
    ],
)
def test_pads_as_large_as_the_kernel(kernel: tuple[int, int], attributes: dict[str, Any]) -> None:
    recipe = quantised(["N", 2, 5, 4], zero=9).grid("o", 1.9, 1).grid("w", STEP, 0)
    recipe.constant("w", random_ints(RNG, (3, 2, *kernel))).constant("b", VALUES)
    recipe.node("DequantizeLinear", "w", "w_s", "w_z", to="wr")
    recipe.node("Conv", "r", "wr", "b", to="c", **attributes).qdq("c", "o", "y")
    x = real(20, 2, 5, 4)
    have, want = recipe.network().run(x), recipe.oracle(x)
    assert have.shape == want.shape
    off = np.rint(np.abs(have - want) / 1.9)
    assert off.max() <= 1
    assert (off == 0).mean() > 0.95


def test_huge_pads_are_rejected_before_allocation() -> None:
    recipe = OnnxModelBuilder(["N", 1, 4, 4]).constant("w", np.ones((1, 1, 1, 1), np.float32))
    recipe.node("Conv", "x", "w", pads=[2**40, 0, 0, 0])
    with pytest.raises(ProofError, match="pads"):
        recipe.network()


def test_ceil_mode_is_accepted_when_it_has_no_effect() -> None:
    recipe = quantised(["N", 1, 6, 7]).grid("o", STEP / 4, 0, "int16")
    recipe.node("AveragePool", "r", to="p", kernel_shape=[2, 3], strides=[2, 2], ceil_mode=1)
    recipe.qdq("p", "o", "y")
    x = real(20, 1, 6, 7)
    have, want = recipe.network().run(x), recipe.oracle(x)
    assert have.shape == want.shape
    assert np.abs(have - want).max() <= STEP / 4


# --- shapes ---


def test_a_batch_of_one_may_be_flattened_from_its_first_axis() -> None:
    recipe = quantised([1, 2, 3]).node("Flatten", "r", axis=0)
    assert_matches_oracle(recipe, real(1, 2, 3))


def test_reshape_with_allowzero_batch_is_rejected() -> None:
    recipe = OnnxModelBuilder(["N", 4]).constant("to", np.asarray([0, 4], np.int64))
    recipe.node("Reshape", "x", "to", allowzero=1)
    with pytest.raises(ProofError, match="cannot reshape"):
        recipe.network()
