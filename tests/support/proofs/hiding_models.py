"""The networks and inputs for the tests of hiding proofs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from maxwell.errors import ProofError
from maxwell.proofs import Network
from maxwell.proofs.quantise import Grid
from support.proofs.random_models import random_input, random_model

EXAMPLES = Path(__file__).resolve().parents[3] / "examples/models"
INT8 = str(EXAMPLES / "digits_mlp_int8.onnx")
SAMPLES = EXAMPLES / "digits_calibration.npy"


@pytest.fixture(scope="module")
def network() -> Network:
    model = next(m for m in map(random_model, range(40)) if any(w is not None for w in m.weights))
    lo, hi = model.input_range
    grid = Grid(1.0, 0, lo, hi)
    return Network("m", model, ("a",) * 9, grid, grid, model.output_shape, "", "")


def inputs(network: Network, seed: int = 1) -> Any:
    return random_input(network.proof_model, np.random.default_rng(seed), 2)


def assert_rejected(code: str, attempt: Any, *arguments: Any) -> ProofError:
    with pytest.raises(ProofError) as caught:
        attempt(*arguments)
    assert caught.value.code == code
    return caught.value
