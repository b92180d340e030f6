"""Fixtures for `make test-verifier`."""

from __future__ import annotations

import pytest

from maxwell.proofs import ModelStore, TransformerModel, TransformerProof
from support.tiny_transformers import write_checkpoint
from support.verifier.driver import open_verifier
from support.verifier.stored_proofs import STORED


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with open_verifier(tmp_path_factory.mktemp("browser")) as verifier:
        yield verifier


@pytest.fixture
def verifier(browser):
    browser.load()
    browser.page.console_errors.clear()
    yield browser
    assert browser.page.console_errors == []


@pytest.fixture(scope="session")
def register(tmp_path_factory):
    def register(family, config=None, **options):
        directory = tmp_path_factory.mktemp(family)
        source = write_checkpoint(directory / "checkpoint", family, **(config or {}))
        return TransformerModel.register(source, store=ModelStore(directory / "store"), **options)

    return register


@pytest.fixture(scope="session")
def proofs(register):
    """The stored proofs and new hiding proofs, by name."""
    proofs = {path.stem: TransformerProof.load(path) for path in sorted(STORED.glob("*.proof"))}
    for proof in proofs.values():
        proof.verify(proof.digest, context=proof.context)
    decoder, encoder = register("llama", hiding=True), register("bert", hiding=True, security=128)
    proofs["hiding"] = decoder.prove_reply("Hi", max_tokens=2, context=b"nonce")
    proofs["hiding-embedding"] = encoder.prove_embedding("Hi", context=b"nonce")
    decoder.refresh()
    decoder.refresh()
    proofs["refreshed"] = decoder.prove_reply("Hi", max_tokens=2, context=b"nonce")
    return proofs
