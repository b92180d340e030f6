"""Tests hiding models through the API and CLI: verification, refreshes and secret storage."""

from __future__ import annotations

import errno
import json
import os
import pickle
import stat
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from maxwell.errors import ProofError
from maxwell.proofs import (
    Model,
    ModelStore,
    Network,
    Payments,
    Proof,
    SignedClaim,
    Tier,
    native_backend,
)
from maxwell.proofs.model import ELEMENTS_MAX
from maxwell.proofs.proof_file import FILE_BYTES_MAX
from maxwell.proofs.quantise import Grid
from maxwell.proofs.signed_claims import commit_tensor
from maxwell.proofs.weight_commitment_state import (
    LINEAGE_BYTES_MAX,
    can_extend_lineage,
    decode_lineage,
    encode_lineage,
)
from support.cli.invocation import Maxwell, here, maxwell
from support.proofs.hiding_models import EXAMPLES, INT8, SAMPLES, assert_rejected, inputs, network
from support.proofs.random_models import random_model
from support.proofs.sample_claims import BUYER_NONCE, ORDER, PROCESS, claim

pytestmark = pytest.mark.slow

__all__ = ["here", "maxwell", "network"]


@pytest.mark.tier("test")
def test_proofs_verify_and_consume_openings(network: Network) -> None:
    model = Model(network, hiding=True, openings=5)
    plain = Model(network)
    assert model.digest != plain.digest != Model(network, hiding=True).digest
    for left in (3, 2, 1):
        assert model.proofs_left == left
        proof = model.prove(inputs(network), context=b"c")
        proof.verify(model.digest, context=b"c")
        assert proof.hiding
        assert np.array_equal(proof.output_ints, plain.prove(inputs(network)).output_ints)
    assert_rejected("MX1706", proof.verify, plain.digest)
    assert_rejected("MX1716", model.prove, inputs(network))
    assert model.proofs_left == 0
    for openings in (2, 257):
        assert_rejected("MX1700", lambda n=openings: Model(network, hiding=True, openings=n))


@pytest.mark.parametrize("name", ["digits_mlp", "digits_mlp_int8", "digits_cnn"])
def test_digits_models_support_hiding_proofs(name: str) -> None:
    """Hiding proofs verify for trained networks on real images."""
    samples = np.load(SAMPLES)
    model = Model.from_onnx(EXAMPLES / f"{name}.onnx", calibration=samples, hiding=True)
    proof = model.prove(samples[:3])
    proof.verify(model)
    assert np.array_equal(proof.result, model.network.run(samples[:3]))


def test_failed_proof_consumes_opening_but_invalid_input_does_not(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = Model(network, hiding=True)
    before = model.proofs_left
    assert before is not None
    assert_rejected("MX1705", model.prove, np.zeros((2, 9999)))
    assert model.proofs_left == before

    def fails(*_: object) -> None:
        raise ProofError("interrupted")

    # The opening is recorded before the prover can reveal anything.
    monkeypatch.setattr(native_backend, "prove", fails)
    assert_rejected("MX1700", model.prove, inputs(network))
    assert model.proofs_left == before - 1


def test_the_digest_survives_refreshes(network: Network, tmp_path: Path) -> None:
    store = ModelStore(tmp_path)
    made = Model(network, hiding=True, openings=5)
    made.prove(inputs(network))
    made.save(store)
    assert made.proofs_left == 2
    digest = made.digest
    proofs: list[Proof] = []
    for refresh in range(3):
        model = Model.stored(digest, store)
        assert model.digest == digest
        proofs.append(model.prove(inputs(network)))
        assert len(decode_lineage(proofs[-1].lineage)) == refresh
        model.refresh()
        assert model.proofs_left == 2
    assert len({proof.header for proof in proofs}) == 3
    for number, proof in enumerate(proofs):
        path = tmp_path / f"{number}.bin"
        proof.save(path)
        loaded = Proof.load(path, ModelStore(tmp_path / "elsewhere"))
        assert loaded.digest == digest
        loaded.verify(digest)
    # Reject links that are missing, reordered, corrupt or attached to another model.
    links = decode_lineage(proofs[2].lineage)
    (first, link), (second, _) = links
    damaged = bytes([link[0] ^ 1]) + link[1:]
    other = Model(network, hiding=True)
    for lineage in (
        ((first, link),), ((first, damaged), links[1]), (links[1], links[0]),
        ((second, link), links[1]), ((other.header, link), links[1]),
    ):  # fmt: skip
        forged = replace(proofs[2], lineage=encode_lineage(lineage))
        assert_rejected("MX1706", forged.verify, forged.digest)
    stranger = replace(other.prove(inputs(network)), lineage=proofs[1].lineage)
    assert stranger.digest == digest
    assert_rejected("MX1706", stranger.verify, digest)
    for junk in (b"\x80", b"\x81\x80", b"\xff", encode_lineage(links)[:-1]):
        forged = replace(proofs[0], lineage=junk)
        assert_rejected("MX1706", forged.verify, digest)


def test_a_spent_commitment_can_still_be_refreshed_once(network: Network) -> None:
    model = Model(network, hiding=True, openings=3)
    model.prove(inputs(network))
    model.prove(inputs(network))
    assert_rejected("MX1716", model.prove, inputs(network))
    old = Model.__new__(Model)
    old.__dict__.update(model.__dict__)
    model.refresh()
    assert_rejected("MX1716", old.refresh)
    model.prove(inputs(network)).verify(model.digest)
    assert_rejected("MX1700", Model(network).refresh)


def test_failed_refresh_can_be_retried(
    network: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Saving the new commitment fails with ENOSPC after the old one has been opened."""
    model = Model(network, hiding=True, openings=4)
    model.save(ModelStore(tmp_path))
    model.prove(inputs(network))
    model.prove(inputs(network))
    assert_rejected("MX1716", model.prove, inputs(network))

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as disk:
        disk.setattr("maxwell.proofs.weight_commitment_state._write_private", full)
        assert_rejected("MX1715", model.refresh)
        # Automatic refreshes never use the last opening, however often they are retried.
        for _ in range(2):
            assert_rejected("MX1716", lambda: model.refresh(keep_last=True))
    again = Model.stored(model.digest, ModelStore(tmp_path))
    again.refresh()
    again.prove(inputs(network)).verify(model.digest)
    assert "register the model again" in str(assert_rejected("MX1716", model.refresh).hint)


def test_refresh_respects_lineage_entry_limit(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("maxwell.proofs.weight_commitment_state.LINEAGE_MAX", 3)
    model = Model(network, hiding=True)
    model.refresh()
    model.refresh()
    left = model.proofs_left
    assert "register the model again" in str(assert_rejected("MX1716", model.refresh).hint)
    assert model.proofs_left == left, "a rejected call must not use an opening"
    proof = model.prove(inputs(network))
    assert len(decode_lineage(proof.lineage)) == 2
    proof.verify(model.digest)


def test_refresh_respects_lineage_size_limit(
    network: Network, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A large model's lineage reaches the size limit long before the entry limit."""
    model = Model(network, hiding=True)
    model.refresh()
    one = len(model.prove(inputs(network)).lineage)
    monkeypatch.setattr("maxwell.proofs.weight_commitment_state.LINEAGE_BYTES_MAX", 4 * one)
    refreshes = 1
    while can_extend_lineage(decode_lineage(model.prove(inputs(network)).lineage), model.header):
        model.refresh()
        refreshes += 1
    left = model.proofs_left
    assert "register the model again" in str(assert_rejected("MX1716", model.refresh).hint)
    assert 2 <= refreshes <= 4
    assert model.proofs_left == left, "a rejected call must not use an opening"
    # The longest lineage the prover creates is accepted, but one over the limit is rejected.
    proof = model.prove(inputs(network))
    proof.save(tmp_path / "p.bin")
    Proof.load(tmp_path / "p.bin", ModelStore(tmp_path)).verify(model.digest)
    monkeypatch.setattr(
        "maxwell.proofs.weight_commitment_state.LINEAGE_BYTES_MAX", len(proof.lineage) - 1
    )
    assert_rejected("MX1706", proof.verify, model.digest)


def test_maximum_lineage_fits_in_proof_file() -> None:
    tensors = 2 * 2 * ELEMENTS_MAX
    assert LINEAGE_BYTES_MAX + tensors + (32 << 20) <= FILE_BYTES_MAX


def test_secrets_have_owner_only_permissions(network: Network, tmp_path: Path) -> None:
    model = Model(network, hiding=True)
    model_dir = model.save(ModelStore(tmp_path))
    assert stat.S_IMODE(model_dir.stat().st_mode) == 0o700, "the weights must be private"
    directory = model_dir / "hiding"
    files = sorted(directory.rglob("*"))
    assert [path.name for path in files] == ["0", "header.bin", "openings", "seed", "total"]
    for path in [directory, *files]:
        assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0
    seed = (directory / "0/seed").read_bytes()
    proof = model.prove(inputs(network))
    proof.save(tmp_path / "p.bin")
    assert seed not in (tmp_path / "p.bin").read_bytes()
    (directory / "0/seed").write_bytes(bytes(32))
    assert_rejected("MX1715", Model.stored, model.digest, ModelStore(tmp_path))
    (directory / "0/seed").unlink()
    assert_rejected("MX1715", Model.stored, model.digest, ModelStore(tmp_path))


def test_a_hidden_inference_is_paid_once_under_its_first_digest(network: Network) -> None:
    model = Model(network, hiding=True)
    payments = Payments()
    for refreshed in (False, True):
        if refreshed:
            model.refresh()
        y = model.network.proof_model and Model(network).prove(inputs(network)).output_ints
        made = claim(
            model_digest=bytes.fromhex(model.digest),
            input_commitment=commit_tensor(b"in", inputs(network), BUYER_NONCE),
            output_commitment=commit_tensor(b"out", y, BUYER_NONCE),
            tier=Tier.ZERO_KNOWLEDGE.value,
        )
        order = replace(
            ORDER,
            model_digest=made.model_digest,
            input_commitment=made.input_commitment,
            tier=Tier.ZERO_KNOWLEDGE,
        )
        proof = model.prove(inputs(network), context=made.digest())
        signed = SignedClaim.sign(made, PROCESS)
        proof.verify_claim(made)
        if refreshed:
            assert_rejected("MX1714", lambda s=signed, o=order: payments.accept(s, o, epoch=5))
        else:
            payments.accept(signed, order, epoch=5, verify=proof.verify_claim)
        wrong = replace(made, tier="T3")
        assert_rejected("MX1712", proof.verify_claim, wrong)


@pytest.fixture
def own_store(here: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(here / "data"))
    return here


def test_cli_hiding_workflow(maxwell: Maxwell, own_store: Path) -> None:
    x = np.load(SAMPLES)[:4]
    np.save(own_store / "x.npy", x)
    digest = maxwell("model", "register", INT8, "--zk", "--openings", "5").out.strip()
    result = maxwell("prove", INT8, "x.npy", "-o", "p.bin", "--zk", "--json")
    assert result.code == 0, result.err
    made: Any = json.loads(result.out)
    assert (made["model"], made["hiding"], made["proofs_left"]) == (digest, True, 2)
    # A hiding model produces hiding proofs even without `--zk`.
    assert json.loads(maxwell("prove", digest, "x.npy", "-o", "q.bin", "--json").out)["hiding"]
    result = maxwell("verify", "p.bin", "--model", digest, "--json")
    assert json.loads(result.out)["output"] == made["output"]
    shown = json.loads(maxwell("model", "inspect", digest, "--json").out)
    assert (shown["profile"], shown["openings"], shown["proofs_left"]) == ("hiding, 100 bits", 5, 1)
    assert "1 proof left" in maxwell("model", "inspect", digest).out
    assert "weights hidden, 1 proof left" in maxwell("model", "ls").out
    maxwell("prove", digest, "x.npy", "-o", "r.bin")
    result = maxwell("prove", digest, "x.npy", "-o", "s.bin")
    assert result.code == 125
    assert "[MX1716]" in result.err
    assert "model refresh" in result.err
    assert maxwell("model", "refresh", digest).out.strip() == digest
    result = maxwell("prove", digest, "x.npy", "-o", "s.bin")
    assert "1 proof left before a refresh" in result.err
    assert maxwell("verify", "s.bin", "--model", digest).code == 0


def test_hiding_plain_model_requires_new_registration(maxwell: Maxwell, own_store: Path) -> None:
    np.save(own_store / "x.npy", np.load(SAMPLES)[:1])
    digest = maxwell("model", "register", INT8).out.strip()
    result = maxwell("prove", digest, "x.npy", "-o", "p.bin", "--zk")
    assert (result.code, "registered without hiding" in result.err) == (125, True)
    # Passing the ONNX file registers it again as a hiding model.
    result = maxwell("prove", INT8, "x.npy", "-o", "p.bin", "--zk", "--json")
    assert json.loads(result.out)["model"] != digest
    result = maxwell("model", "refresh", digest)
    assert (result.code, "hidden weights can be refreshed" in result.err) == (125, True)


def test_openings_are_counted_in_one_store(network: Network, tmp_path: Path) -> None:
    """Saving one seed to two stores would double the commitment's opening budget."""
    model = Model(network, hiding=True, openings=4)
    first = model.save(ModelStore(tmp_path / "a"))
    assert model.save(ModelStore(tmp_path / "a")) == first
    assert_rejected("MX1715", model.save, ModelStore(tmp_path / "b"))
    assert not (tmp_path / "b").exists()
    unsaved = Model(network, hiding=True, openings=4)
    unsaved.refresh()
    assert_rejected("MX1715", unsaved.save, ModelStore(tmp_path / "a"))


def test_opening_count_is_thread_safe(network: Network) -> None:
    """Each proof counts against the commitment it opened, even during a concurrent refresh."""
    model = Model(network, hiding=True, openings=16)
    proofs: list[Proof] = []

    def prove() -> None:
        proofs.extend(model.prove(inputs(network)) for _ in range(4))

    threads = [threading.Thread(target=prove) for _ in range(3)]
    for thread in threads:
        thread.start()
    model.refresh()
    for thread in threads:
        thread.join()
    under_new = sum(proof.header == model.header for proof in proofs)
    assert len(proofs) == 12
    assert model.proofs_left == 16 - 1 - under_new - 2
    for proof in proofs:
        proof.verify(model.digest)


def test_a_hiding_proof_carries_no_weights(network: Network) -> None:
    proof = Model(network, hiding=True).prove(inputs(network))
    assert "weights" not in repr(proof)
    again = pickle.loads(pickle.dumps(proof))
    assert (again.network, again.proof, again.digest) == (None, proof.proof, proof.digest)
    plain = Model(network).prove(inputs(network))
    assert pickle.loads(pickle.dumps(plain)).network is not None


def test_a_value_out_of_range_costs_no_opening(network: Network) -> None:
    model = Model(network, hiding=True, openings=5)
    lo, _ = network.proof_model.input_range
    ints = np.full((1, *network.proof_model.input_shape), lo - 1, np.int16)
    left = model.proofs_left
    assert_rejected("MX1705", model.prove_ints, ints)
    assert_rejected("MX1705", model.prove_ints, ints[:0])
    assert model.proofs_left == left


def test_lineage_encoding_must_be_canonical(network: Network) -> None:
    model = Model(network, hiding=True)
    model.refresh()
    lineage = model.prove(inputs(network)).lineage
    assert len(decode_lineage(lineage)) == 1
    assert_rejected("MX1706", decode_lineage, lineage + b"\0")


def test_a_model_without_weights_survives_a_refresh() -> None:
    model = next(m for m in map(random_model, range(400)) if all(w is None for w in m.weights))
    grid = Grid(1.0, 0, *model.input_range)
    bare = Network("m", model, ("a",) * 9, grid, grid, model.output_shape, "", "")
    hiding = Model(bare, hiding=True)
    digest = hiding.digest
    hiding.refresh()
    hiding.prove(inputs(bare)).verify(digest)
