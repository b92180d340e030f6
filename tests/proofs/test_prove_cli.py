"""In-process tests of the proof subcommands' text output, JSON output and error codes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from support.cli.invocation import Maxwell, here, maxwell

__all__ = ["here", "maxwell"]

MODELS = Path(__file__).resolve().parents[2] / "examples/models"
INT8 = str(MODELS / "digits_mlp_int8.onnx")
CNN = str(MODELS / "digits_cnn.onnx")
SAMPLES = str(MODELS / "digits_calibration.npy")


@pytest.fixture(autouse=True)
def own_store(here: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(here / "data"))
    return here


def test_inspect_shows_operations_and_bounds(maxwell: Maxwell) -> None:
    result = maxwell("model", "inspect", CNN, "--calibration", SAMPLES)
    assert result.code == 0
    for word in ("digits_cnn", "node 'conv1' (Conv)", "avg_pool", "18,432", "23,680", "1×8×8"):
        assert word in result.out
    assert "warning" not in result.err


def test_inspect_as_json(maxwell: Maxwell) -> None:
    result = maxwell("model", "inspect", INT8, "--json", "--no-progress")
    data: Any = json.loads(result.out)
    assert data["schema"] == "maxwell.model-inspection/1"
    assert (data["macs"], data["weights"], data["output_shape"]) == (4_928, 4_928, [10])
    assert len(data["digest"]) == 64
    assert [op["op"] for op in data["operations"]] == ["dense"] * 3
    assert int(data["operations"][0]["accumulator_max"]) > 0
    assert result.err == ""


def test_missing_calibration_data_warns(maxwell: Maxwell) -> None:
    result = maxwell("model", "inspect", CNN, "--quiet")
    assert "warning: " in result.err
    assert "standard-normal" in result.err
    assert "--calibration" in result.err


def test_an_empty_store_is_listed(maxwell: Maxwell) -> None:
    result = maxwell("model", "ls")
    assert (result.code, result.out) == (0, "")
    assert "model register" in result.err
    assert json.loads(maxwell("model", "ls", "--json").out)["models"] == {}


@pytest.mark.parametrize(
    ("arguments", "code", "what"),
    [
        (("model", "inspect", "none.onnx"), "MX1701", "failed to read none.onnx"),
        (("model", "inspect", "nobody"), "MX1707", "model 'nobody' not found"),
        (("prove", INT8, "none.npy", "-o", "p"), "MX1705", "failed to read none.npy"),
        (("prove", "nobody", SAMPLES, "-o", "p"), "MX1707", "model 'nobody' not found"),
        (("prove", INT8, "wrong.npy", "-o", "p"), "MX1705", "invalid input shape (2, 3)"),
        (("prove", INT8, "pickle.npy", "-o", "p"), "MX1705", "failed to read pickle.npy"),
        (("prove", INT8, "short.npy", "-o", "p"), "MX1705", "failed to read short.npy"),
        (("verify", "none.bin", "--model", "ab" * 32), "MX1706", "failed to read none.bin"),
        (("verify", INT8, "--model", "ab" * 32), "MX1706", "invalid proof file"),
    ],
)
def test_errors_have_codes(
    maxwell: Maxwell, own_store: Path, arguments: tuple[str, ...], code: str, what: str
) -> None:
    np.save(own_store / "wrong.npy", np.zeros((2, 3)))
    np.save(own_store / "pickle.npy", np.asarray([{}], object), allow_pickle=True)
    np.save(own_store / "whole.npy", np.zeros(1_000))
    (own_store / "short.npy").write_bytes((own_store / "whole.npy").read_bytes()[:500])
    result = maxwell(*arguments)
    assert result.code == (1 if code == "MX1706" else 125)
    assert result.out == ""
    error = next(line for line in result.err.splitlines() if line.startswith("error: "))
    assert what in error
    assert error.endswith(f"[{code}]")
    assert "\nhint: " in result.err


def test_a_context_must_be_hexadecimal(maxwell: Maxwell) -> None:
    result = maxwell("prove", INT8, SAMPLES, "-o", "p", "--context", "xyz")
    assert result.code == 2
    assert "'xyz' is not hex" in result.err


def test_register_prove_verify(maxwell: Maxwell, own_store: Path) -> None:
    """Runs the full workflow on real images; `prove` and `verify` report the same output."""
    digest = maxwell("model", "register", INT8).out.strip()
    assert len(digest) == 64
    result = maxwell("prove", INT8, SAMPLES, "-o", "p.bin", "--json", "--context", "00ff")
    assert result.code == 0
    made: Any = json.loads(result.out)
    assert (made["model"], made["batch"]) == (digest, 128)
    result = maxwell("verify", "p.bin", "--model", digest, "--context", "00ff", "--json")
    assert result.code == 0
    assert json.loads(result.out)["output"] == made["output"]
    for wrong in (
        ("--model", digest), ("--model", "ab" * 32, "--context", "00ff"),
    ):  # fmt: skip
        refused = maxwell("verify", "p.bin", *wrong)
        assert refused.code == 1
        assert "[MX1706]" in refused.err
    assert digest[:16] in maxwell("model", "ls").out


def test_tampered_weights_are_detected(maxwell: Maxwell, own_store: Path) -> None:
    digest = maxwell("model", "register", INT8).out.strip()
    path = own_store / "data/models" / digest / "weights.bin"
    data = bytearray(path.read_bytes())
    data[0] ^= 1
    path.write_bytes(data)
    result = maxwell("prove", digest, SAMPLES, "-o", "p.bin")
    assert result.code == 125
    assert "[MX1715]" in result.err
    assert not (own_store / "p.bin").exists()
