"""Version 1 proofs and stored models written by commit 22a1712c still work."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from maxwell.errors import ProofError
from maxwell.proofs import InputOpening, Model, ModelStore, Proof, load_onnx

DATA = Path(__file__).parent / "22a1712c"
EXPECTED = json.loads((DATA / "expected.json").read_text())
INPUT = np.load(DATA / "input.npy")
CONTEXT = b"release"


@pytest.fixture
def store(tmp_path):
    """A private copy of the model store, because proving updates its opening counters."""
    shutil.copytree(DATA / "data/models", tmp_path / "models", copy_function=shutil.copyfile)
    return ModelStore(tmp_path / "models")


def load_proof(name, store):
    return Proof.load(DATA / f"proofs/{name}.proof", store)


@pytest.mark.parametrize("name", EXPECTED)
def test_stored_proof_verifies_without_its_model(name, tmp_path):
    expected = EXPECTED[name]
    proof = load_proof(name, ModelStore(tmp_path))
    proof.verify(expected["digest"], context=CONTEXT)
    assert (proof.security, proof.hiding) == (expected["security"], expected["hiding"])
    assert proof.output_ints.tolist() == expected["output"]
    assert bool(proof.lineage) == proof.hides_input == name.startswith("refreshed-hidden-input")

    changed = replace(proof, output=bytes([proof.output[0] ^ 1]) + proof.output[1:])
    with pytest.raises(ProofError) as caught:
        changed.verify(expected["digest"], context=CONTEXT)
    assert caught.value.code == "MX1706"


@pytest.mark.parametrize("security", [100, 128])
def test_stored_opening_identifies_the_hidden_input(security, store):
    name = f"refreshed-hidden-input-{security}"
    opening = InputOpening.load(DATA / f"proofs/{name}.opening")
    proof = load_proof(name, store)
    proof.check_input(INPUT, opening)
    with pytest.raises(ProofError, match="different input"):
        proof.check_input(-INPUT, opening)


@pytest.mark.parametrize("security", [100, 128])
def test_stored_plain_model_reproduces_its_proof(security, store):
    name = f"plain-{security}"
    model = Model.stored(EXPECTED[name]["digest"], store)
    assert model.prove(INPUT, context=CONTEXT).proof == load_proof(name, store).proof


@pytest.mark.parametrize("security", [100, 128])
def test_stored_hiding_model_refreshes_and_proves(security, store):
    """The commitment is rebuilt from the stored seed and must match the stored header."""
    expected = EXPECTED[f"hiding-{security}"]
    model = Model.stored(expected["digest"], store)
    assert model.proofs_left == 2
    model.refresh()
    proof = model.prove(INPUT)
    proof.verify(expected["digest"])
    assert proof.output_ints.tolist() == expected["output"]


def test_onnx_file_keeps_its_digest():
    assert Model(load_onnx(DATA / "tiny.onnx")).digest == EXPECTED["plain-100"]["digest"]
