"""Tests that models with near-zero (dead) channels import and agree with onnxruntime."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any, cast

import numpy as np
import onnxruntime
import pytest

from maxwell.proofs import Model, Network
from support.cli.invocation import Maxwell, here, maxwell
from support.proofs.onnx_models import OnnxModelBuilder

pytestmark = pytest.mark.slow

__all__ = ["here", "maxwell"]

INPUTS = np.random.default_rng(0).standard_normal((64, 2, 4, 4)).astype(np.float32)


def layer(
    recipe: OnnxModelBuilder, op: str, source: str, to: str, gamma: Any = 1.0, beta: Any = 0.3
) -> OnnxModelBuilder:
    """Appends a layer with four channels and a folded batch normalisation `gamma · y + beta`."""
    rng = np.random.default_rng(len(recipe.nodes))
    gamma = np.broadcast_to(gamma, 4)
    if op == "Conv":
        weights = rng.standard_normal((4, 2 if source == "x" else 4, 1, 1))
        weights *= gamma[:, None, None, None]
    else:
        weights = rng.standard_normal((32 if source == "x" else 4, 4)) * gamma
        recipe.node("Flatten", source, to=f"{to}_flat")
        source = f"{to}_flat"
    recipe.constant(f"{to}_w", (weights / 4).astype(np.float32))
    recipe.constant(f"{to}_b", np.broadcast_to(np.float32(beta), 4))
    return recipe.node(op, source, f"{to}_w", f"{to}_b", to=to)


def new_model() -> OnnxModelBuilder:
    return OnnxModelBuilder(["N", 2, 4, 4])


def errors(recipe: OnnxModelBuilder, network: Network) -> Any:
    """Returns the differences from onnxruntime in output units, by channel."""
    runtime = cast(Any, onnxruntime)
    options = runtime.SessionOptions()
    # Fused integer kernels saturate on some processors.
    options.graph_optimization_level = runtime.GraphOptimizationLevel.ORT_DISABLE_ALL
    options.intra_op_num_threads = 1
    want = runtime.InferenceSession(recipe.bytes(), options).run(None, {"x": INPUTS})[0]
    off = np.abs(network.run(INPUTS) - want.astype(np.float64)) / network.output_grid.scale
    return np.moveaxis(off, 1, 0).reshape(off.shape[1], -1).max(axis=1)


@pytest.mark.parametrize("op", ["Gemm", "Conv"])
@pytest.mark.parametrize("activation", ["Relu", "Tanh"])
@pytest.mark.parametrize("gamma", [1e-12, 1e-20, 1e-42])
@pytest.mark.parametrize("beta", [0.7, -0.7])
def test_dead_channel_keeps_its_bias(op: str, activation: str, gamma: float, beta: float) -> None:
    recipe = layer(new_model(), op, "x", "a", [1, gamma, 0, 1], [0.1, beta, beta, 0])
    recipe.node(activation, "a")
    off = errors(recipe, recipe.network(samples=INPUTS))
    assert off[1:3].max() <= 1
    assert off.max() <= 6


@pytest.mark.parametrize("op", ["Gemm", "Conv"])
@pytest.mark.parametrize("gamma", [0.0, 1e-30, 1.0])
@pytest.mark.parametrize("beta", [-1e4, -3e38])
def test_large_negative_bias_before_relu_gives_zero(op: str, gamma: float, beta: float) -> None:
    recipe = layer(new_model(), op, "x", "a", [1, gamma, 1, 1], [0, beta, 0, 0]).node("Relu", "a")
    off = errors(recipe, recipe.network(samples=INPUTS))
    assert off[1] == 0
    assert off.max() <= 3


@pytest.mark.parametrize("op", ["Gemm", "Conv"])
def test_large_positive_bias_is_kept(op: str) -> None:
    recipe = layer(new_model(), op, "x", "y", [1, 1e-20, 0, 1], [0, 1e9, -4e8, 0])
    assert errors(recipe, recipe.network(samples=INPUTS)).max() <= 1


DEAD_LAYERS = {
    "tiny weights": (1e-20, 0.3),
    "tiny weights and bias": (1e-14, 1e-14),
    "denormals": (1e-42, 1e-42),
    "zeros": (0.0, 0.0),
    "inactive relu": (1.0, -6.0),
}


@pytest.mark.parametrize("op", ["Gemm", "Conv"])
@pytest.mark.parametrize("case", DEAD_LAYERS)
def test_layer_after_dead_layer_keeps_its_bias(op: str, case: str) -> None:
    recipe = layer(new_model(), op, "x", "a", *DEAD_LAYERS[case]).node("Relu", "a", to="r")
    layer(recipe, op, "r", "y", beta=[0.01, -0.02, 0.005, 0])
    assert errors(recipe, recipe.network(samples=INPUTS)).max() <= 2


@pytest.mark.parametrize("case", DEAD_LAYERS)
def test_dead_residual_branch_is_proved(case: str) -> None:
    recipe = layer(new_model(), "Conv", "x", "a", 0.05, 0.0)
    layer(recipe, "Conv", "a", "b", *DEAD_LAYERS[case]).node("Relu", "b", to="r")
    network = recipe.node("Add", "a", "r").network(samples=INPUTS)
    assert errors(recipe, network).max() <= 3
    model = Model(network)
    proof = model.prove(INPUTS[:2])
    proof.verify(model.digest)
    assert np.array_equal(proof.result, network.run(INPUTS[:2]))


def quantised_layer(op: str, scale: float, bias: float | None) -> OnnxModelBuilder:
    """Builds a QDQ layer whose second channel has the weight scale `scale`.

    The channel's bias is the float `bias`, or the int32 maximum if `bias` is None.
    """
    rng = np.random.default_rng(1)
    scales = np.asarray([0.0031, scale, 0.0017, 0.0023], np.float32)
    recipe = new_model().grid("x", 0.03, 3).grid("y", 0.05, -7).qdq("x", "x", "r")
    weights = rng.integers(-127, 128, (4, 2, 4, 4)).astype(np.int8)
    recipe.constant("w", weights if op == "Conv" else weights.reshape(4, 32))
    recipe.constant("w_s", scales).node("DequantizeLinear", "w", "w_s", to="wr", axis=0)
    if bias is None:
        recipe.constant("q", np.asarray([900, 2**31 - 1, -40, 0], np.int32))
        recipe.constant("q_s", scales * np.float32(0.03))
        recipe.node("DequantizeLinear", "q", "q_s", to="b", axis=0)
    else:
        recipe.constant("b", np.asarray([0.1, bias, -0.2, 0], np.float32))
    if op == "Conv":
        recipe.node("Conv", "r", "wr", "b", to="s")
    else:
        recipe.node("Flatten", "r", to="f").node("Gemm", "f", "wr", "b", to="s", transB=1)
    return recipe.qdq("s", "y", "y")


@pytest.mark.parametrize("op", ["Gemm", "Conv"])
@pytest.mark.parametrize("scale", [1e-13, 1e-30, 1e-44, 0.0])
@pytest.mark.parametrize("bias", [None, 1.3, -1e6])
def test_tiny_per_channel_scale(op: str, scale: float, bias: float | None) -> None:
    recipe = quantised_layer(op, scale, bias)
    off = errors(recipe, recipe.network())
    assert off[1] == 0
    assert np.rint(off).max() <= 1


def test_constant_channels_do_not_affect_exactness() -> None:
    dead, zero = quantised_layer("Conv", 1e-30, 0.0), quantised_layer("Conv", 0.002, 0.0)
    zero.constants["w"][1] = 0
    assert dead.network().inexact_steps == zero.network().inexact_steps != (None,)


def test_dead_channel_at_a_rounding_threshold_follows_its_input() -> None:
    recipe = quantised_layer("Conv", 1e-7, 1.325)
    network = recipe.network(rescale_dead_channels=True)
    assert network.inexact_steps == (None,)
    assert (network.run(INPUTS) == recipe.oracle(INPUTS))[:, 1].mean() > 0.9


@pytest.mark.parametrize("scale", [1e-25, 1e-42])
def test_tiny_activation_scale(scale: float) -> None:
    recipe = new_model().grid("t", scale, -128).grid("y", 0.01, 0)
    layer(recipe, "Conv", "x", "a", scale * 100, 0.0).qdq("a", "t", "r")
    layer(recipe, "Conv", "r", "b").qdq("b", "y", "y")
    assert errors(recipe, recipe.network(samples=INPUTS)).max() == 0


def barely_importable() -> OnnxModelBuilder:
    """Builds a layer whose dead channel gets a multiplier of only a few bits."""
    return layer(new_model(), "Gemm", "x", "y", [1, 1e-7, 1, 1], [0, 3.0, 0.5, 0])


def test_model_that_needs_no_rescaling_keeps_its_integers() -> None:
    """The hash was recorded before dead channels were rescaled."""
    model = barely_importable().network(samples=INPUTS).proof_model
    encoded = model.to_json().encode() + model.weight_bytes()
    assert hashlib.sha256(encoded).hexdigest()[:16] == "9701208bb36efab6"


def test_imprecise_dead_channel_is_reported_and_can_be_rescaled() -> None:
    recipe = barely_importable()
    network = recipe.network(samples=INPUTS)
    assert errors(recipe, network)[1] > 1
    assert network.imprecise_operations == ("node 'n_y' (Gemm)",)
    network = recipe.network(samples=INPUTS, rescale_dead_channels=True)
    assert errors(recipe, network)[1] <= 0.5
    assert network.imprecise_operations == ()


def test_command_line_warns_about_imprecise_dead_channels(
    maxwell: Maxwell, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(here / "data"))
    (here / "m.onnx").write_bytes(barely_importable().bytes())
    np.save(here / "x.npy", INPUTS)
    register = "model", "register", "m.onnx", "--calibration", "x.npy"
    plain, rescaled = maxwell(*register), maxwell(*register, "--rescale-dead-channels")
    assert (plain.code, rescaled.code) == (0, 0)
    assert "--rescale-dead-channels" in plain.err
    assert "warning" not in rescaled.err
    assert plain.out != rescaled.out
