"""Tests that the two trained digits models keep their accuracy after quantisation.

The baseline is onnxruntime's float result on 360 held-out images. See docs/measurements.md.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import numpy as np
import onnx
import onnxruntime
import pytest

from maxwell.proofs.importer import FROM_FILE, load_onnx
from maxwell.proofs.onnx_file import parse_onnx
from maxwell.proofs.onnx_operators import build
from maxwell.proofs.quantisation_calibration import linear
from maxwell.proofs.quantise import FakeQuantise, apply, apply_all
from support.proofs.onnx_oracle import evaluate

MODELS = Path(__file__).resolve().parents[2] / "examples/models"
FLOAT = ("digits_mlp", "digits_cnn")


def run_real(flow, x):
    """Evaluates a network in floating point, including its quantisation steps."""
    real = x.astype(np.float64).reshape(len(x), *flow.input_shape)
    tensors = [real if flow.input_grid is None else apply(FakeQuantise(flow.input_grid), real)]
    for step in flow.steps:
        tensors.append(apply_all(step.fns, linear(step, tensors)))
    return tensors[-1].reshape(len(x), *flow.output_shape)


def images() -> tuple[Any, Any]:
    """Returns the test images in 0 … 1, and their labels."""
    data = np.load(MODELS / "digits_test.npz")
    return data["images"] / np.float32(16), data["labels"]


def calibration() -> Any:
    return np.load(MODELS / "digits_calibration.npy").astype(np.float64)


def with_onnxruntime(name: str, x: Any) -> Any:
    session = cast(Any, onnxruntime).InferenceSession(str(MODELS / f"{name}.onnx"))
    shape = [-1, *session.get_inputs()[0].shape[1:]]
    return session.run(None, {"image": x.reshape(shape).astype(np.float32)})[0]


@pytest.mark.parametrize("name", FLOAT)
def test_quantised_accuracy_is_within_one_point_of_the_float_model(name: str) -> None:
    x, labels = images()
    network = load_onnx(MODELS / f"{name}.onnx", calibration=calibration())
    ours = float((network.run(x).argmax(1) == labels).mean())
    theirs = float((with_onnxruntime(name, x).argmax(1) == labels).mean())
    assert theirs >= 0.97
    assert ours >= theirs - 0.01


@pytest.mark.parametrize("name", FLOAT)
def test_float_ir_matches_onnxruntime(name: str) -> None:
    """The floating-point evaluation used for calibration matches onnxruntime."""
    x, _ = images()
    flow = build(parse_onnx((MODELS / f"{name}.onnx").read_bytes(), name=name))
    np.testing.assert_allclose(run_real(flow, x), with_onnxruntime(name, x), atol=1e-4)


def test_externally_quantised_model_matches_reference() -> None:
    """For a model quantised by onnxruntime, nearly all outputs match and the rest differ by 1."""
    x, _ = images()
    path = MODELS / "digits_mlp_int8.onnx"
    network = load_onnx(path)
    assert network.calibration == FROM_FILE
    want = evaluate(onnx.load(path), x.reshape(len(x), -1))
    units = (network.run(x) - want) / network.output_grid.scale
    off = np.abs(np.rint(units))
    assert off.max() <= 1
    assert (off == 0).mean() >= 0.99


def test_import_is_deterministic() -> None:
    """Importing must be deterministic because the digest covers the resulting integers."""
    one, other = (
        load_onnx(MODELS / "digits_cnn.onnx", calibration=calibration()) for _ in range(2)
    )
    assert one.proof_model.architecture() == other.proof_model.architecture()
    assert one.proof_model.weight_bytes() == other.proof_model.weight_bytes()
    assert one.source_sha256 == other.source_sha256
