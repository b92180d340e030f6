"""Tests the prover worker when a hiding model is refreshed externally or the disk is full."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from maxwell.engine.inference.prover_main import RECENT_HEADERS_MAX, _LoadedModel  # pyright: ignore[reportPrivateUsage]
from maxwell.errors import ProofError
from maxwell.proofs import Model, ModelStore, Proof
from support.engine.inference.fleet_helpers import inputs, network

pytestmark = pytest.mark.native


@pytest.fixture
def digest(tmp_path: Path) -> str:
    model = Model(network(), hiding=True, openings=4)
    model.save(ModelStore(tmp_path))
    return model.digest


def prove(loaded: _LoadedModel) -> Proof:
    return loaded.prove(inputs(1), b"c")


def verify(loaded: _LoadedModel, proof: Proof) -> None:
    loaded.verify(x=proof.input, y=proof.output, batch=1, context=b"c", proof=proof.proof)


def test_worker_picks_up_external_refresh(tmp_path: Path, digest: str) -> None:
    store = ModelStore(tmp_path)
    loaded = _LoadedModel(store, digest)
    proofs = [prove(loaded), prove(loaded)]
    Model.stored(digest, store).refresh()
    proofs.append(prove(loaded))
    assert len({proof.header for proof in proofs}) == 2
    assert loaded.model.header == Model.stored(digest, store).header
    # A worker started after the refresh must accept the same proofs.
    for prover in (loaded, _LoadedModel(store, digest)):
        for proof in proofs:
            verify(prover, proof)


def test_only_recent_commitments_are_accepted(tmp_path: Path, digest: str) -> None:
    store = ModelStore(tmp_path)
    proof = prove(_LoadedModel(store, digest))
    for _ in range(RECENT_HEADERS_MAX - 1):
        Model.stored(digest, store).refresh()
    verify(_LoadedModel(store, digest), proof)
    Model.stored(digest, store).refresh()
    with pytest.raises(ProofError) as caught:
        verify(_LoadedModel(store, digest), proof)
    assert caught.value.code == "MX1706"


def test_model_survives_refresh_on_full_disk(
    tmp_path: Path, digest: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = ModelStore(tmp_path)
    loaded = _LoadedModel(store, digest)
    for _ in range(2):
        prove(loaded)

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as disk:
        disk.setattr("maxwell.proofs.weight_commitment_state._write_private", full)
        for code in ("MX1715", "MX1716", "MX1716"):
            with pytest.raises(ProofError) as caught:
                prove(loaded)
            assert caught.value.code == code
    Model.stored(digest, store).refresh()
    verify(loaded, prove(loaded))
