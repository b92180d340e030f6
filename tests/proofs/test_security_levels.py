"""Tests that a model's security level is fixed at registration.

The level must be covered by the digest, survive storage and refreshes, and appear in CLI output.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from maxwell.engine.inference.model_loader import load_models
from maxwell.errors import ConfigError, ProofError
from maxwell.proofs import Model, ModelStore, Proof, native_backend, prove
from maxwell.proofs.profiles import Profile, hides, profile_of
from support.cli.invocation import Maxwell, here, maxwell
from support.config.fleet_text import base, parse
from support.proofs.hiding_models import INT8, SAMPLES, assert_rejected, inputs, network

pytestmark = pytest.mark.slow

__all__ = ["base", "here", "maxwell", "network"]


@pytest.mark.parametrize("hiding", [False, True])
def test_proof_is_bound_to_security_level(network: Any, hiding: bool, tmp_path: Path) -> None:
    x = inputs(network)
    models = [Model(network, hiding=hiding, security=bits) for bits in (100, 128)]
    assert len({model.digest for model in models}) == 2
    proofs = [model.prove(x, context=b"c") for model in models]
    for bits, model, proof in zip((100, 128), models, proofs, strict=True):
        assert (model.security, proof.security, proof.hiding) == (bits, bits, hiding)
        assert str(profile_of(model.header)) == f"{'hiding' if hiding else 'plain'}, {bits} bits"
        proof.save(tmp_path / "p.bin")
        loaded = Proof.load(tmp_path / "p.bin", ModelStore(tmp_path))
        loaded.verify(model, context=b"c")
        assert loaded.security == bits
    assert np.array_equal(proofs[0].output_ints, proofs[1].output_ints)
    assert len(proofs[0].proof) < len(proofs[1].proof)
    # A proof fails under the other level's header, even with its own commitment root copied in.
    for own, other in (proofs, proofs[::-1]):
        assert_rejected("MX1706", own.verify, other.digest)
        moved = replace(own, header=other.header)
        assert assert_rejected("MX1706", lambda p=moved: p.verify(p.digest, context=b"c"))
        root = slice(5 + 4 * hiding, 37 + 4 * hiding)
        header = bytearray(other.header)
        header[root] = own.header[root]
        moved = replace(own, header=bytes(header))
        assert_rejected("MX1706", lambda p=moved: p.verify(p.digest, context=b"c"))


def test_level_survives_storage_and_refresh(network: Any, tmp_path: Path) -> None:
    store = ModelStore(tmp_path)
    for bits in (100, 128):
        made = Model(network, hiding=True, openings=4, security=bits)
        made.save(store)
        assert store.security(made.digest) == bits
        model = Model.stored(made.digest, store)
        assert (model.security, model.digest) == (bits, made.digest)
        model.refresh()
        assert profile_of(model.header) == Profile(hiding=True, security=bits)
        again = Model.stored(made.digest, store)
        proof = again.prove(inputs(network))
        proof.verify(made.digest)
        assert (proof.security, bool(proof.lineage)) == (bits, True)
        plain = Model(network, security=bits)
        plain.save(store)
        assert Model.stored(plain.digest, store).security == bits


def test_link_requires_equal_levels(network: Any) -> None:
    """Links require equal levels, so a refresh cannot downgrade a digest's security."""
    old = native_backend.register(network.proof_model, seed=bytes(32), openings=3, security=128)
    for seed in (bytes(32), bytes([1] * 32)):
        new = native_backend.register(network.proof_model, seed=seed, openings=3, security=100)
        assert_rejected("MX1703", native_backend.link, old, new)
        assert_rejected("MX1706", native_backend.verify_link, old.header, new.header, b"")


@pytest.mark.parametrize("bits", [0, 99, 127, 256, -128, 128.5, "128"])
def test_unsupported_level_is_rejected(network: Any, bits: Any) -> None:
    error = assert_rejected("MX1703", lambda: Model(network, security=bits))
    assert "100 or 128" in str(error.hint)
    assert_rejected("MX1703", lambda: prove(network, inputs(network), security=bits))
    if isinstance(bits, int) and bits > 0:
        assert_rejected(
            "MX1703", lambda: native_backend.register(network.proof_model, security=bits)
        )


def test_unknown_profiles() -> None:
    for header in (b"", b"MQH1", b"MQH1\x00", b"MQH1\x05" + bytes(40)):
        assert_rejected("MX1706", profile_of, header)
        assert hides(header)
        proof = Proof(header=header, input=b"", output=b"", batch=1, context=b"", proof=b"")
        assert proof.hiding
        with pytest.raises(ProofError):
            _ = proof.security


def test_cli_reports_and_enforces_level(maxwell: Maxwell, here: Path) -> None:
    """Each command in the full workflow reports the security level."""
    digests: dict[str, str] = {}
    for bits in ("100", "128"):
        result = maxwell("model", "register", INT8, "--security", bits, "--json", "--quiet")
        about: Any = json.loads(result.out)
        assert about["security"] == int(bits)
        digests[bits] = about["digest"]
    assert digests["100"] == maxwell("model", "register", INT8).out.strip() != digests["128"]
    assert "plain, 128 bits" in maxwell("model", "inspect", digests["128"]).out
    shown: Any = json.loads(maxwell("model", "inspect", digests["128"], "--json").out)
    assert shown["security"] == 128
    listed = maxwell("model", "ls").out.splitlines()[1:]
    assert sorted(line.split()[-2:] for line in listed) == [["100", "bits"], ["128", "bits"]]
    result = maxwell("prove", digests["128"], str(SAMPLES), "-o", "p.bin")
    assert ", 128 bits of security, " in result.err
    result = maxwell("verify", "p.bin", "--model", digests["128"])
    assert result.code == 0
    assert "verified output of digits_mlp_int8: 128 bits of security" in result.err
    verified: Any = json.loads(maxwell("verify", "p.bin", "--model", digests["128"], "--json").out)
    assert (verified["security"], verified["hiding"]) == (128, False)
    assert maxwell("verify", "p.bin", "--model", digests["100"]).code == 1
    # An ONNX file reuses its registration only if that meets the requested level.
    result = maxwell("prove", INT8, str(SAMPLES), "-o", "q.bin", "--security", "128", "--json")
    made: Any = json.loads(result.out)
    assert (made["model"], made["security"]) == (digests["128"], 128)
    result = maxwell("prove", digests["100"], str(SAMPLES), "-o", "q.bin", "--security", "128")
    assert result.code == 125
    assert "was registered with only 100 bits of security [MX1700]" in result.err
    assert "register --security 128" in result.err
    assert here.is_dir()


@pytest.mark.usefixtures("here")
def test_cli_security_is_a_minimum_for_a_registered_onnx_model(maxwell: Maxwell) -> None:
    digest = maxwell("model", "register", INT8, "--security", "128").out.strip()
    result = maxwell("prove", digest, str(SAMPLES), "-o", "p.bin", "--security", "100", "--json")
    assert result.code == 0, result.err
    made: Any = json.loads(result.out)
    assert (made["model"], made["security"]) == (digest, 128)


def test_cli_hiding_model_keeps_level(maxwell: Maxwell, here: Path) -> None:
    result = maxwell(
        "prove", INT8, str(SAMPLES), "-o", "p.bin", "--zk", "--security", "128", "--json"
    )
    made: Any = json.loads(result.out)
    assert (made["hiding"], made["security"], made["proofs_left"]) == (True, 128, 13)
    assert "hiding, 128 bits" in maxwell("model", "inspect", made["model"]).out
    result = maxwell("model", "refresh", made["model"], "--json", "--quiet")
    assert json.loads(result.out)["security"] == 128
    assert maxwell("prove", made["model"], str(SAMPLES), "-o", "q.bin").code == 0
    assert ": 128 bits of security" in maxwell("verify", "q.bin", "--model", made["model"]).err
    assert here.is_dir()


@pytest.mark.parametrize("bits", ["127", "0", "many", "-128"])
def test_a_wrong_value_is_a_usage_error(maxwell: Maxwell, bits: str) -> None:
    for arguments in (("model", "register", INT8), ("prove", INT8, str(SAMPLES), "-o", "p")):
        result = maxwell(*arguments, "--security", bits)
        assert result.code == 2
        assert f"'{bits}' is not one of '100', '128'" in result.err


def test_fleet_file_sets_level(base: Path, tmp_path: Path) -> None:
    """Fleet files accept the same levels as the CLI and default to 100 bits."""
    for more, bits in (({}, 100), ({"security": 100}, 100), ({"security": 128}, 128)):
        fleet = parse(base, model=[{"name": "m", "onnx": INT8, **more}])
        assert fleet.models[0].security == bits
        loaded = load_models(fleet.models, base, tmp_path / "run")
        assert ModelStore(tmp_path / "run").security(loaded["m"].digest) == bits
    for wrong, code in ((127, "MX1006"), (99, "MX1006"), (256, "MX1006"), ("128", "MX1004")):
        with pytest.raises(ConfigError) as caught:
            parse(base, model=[{"name": "m", "onnx": INT8, "security": wrong}])
        assert caught.value.code == code
