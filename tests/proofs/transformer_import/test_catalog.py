"""Ties digests to Hub commits, with a tiny model on a Hub on loopback."""

from __future__ import annotations

import json
import re
import shutil

import msgspec
import pytest

from maxwell.errors import ProofError
from maxwell.proofs import ModelStore, TransformerModel, TransformerProof
from maxwell.proofs.transformers import catalog
from support.cli.invocation import here, maxwell
from support.proofs.transformer_import.hub import COMMIT, SOURCE, hub, server
from support.published_models import SOURCES
from support.tiny_transformers import write_checkpoint

__all__ = ["here", "hub", "maxwell", "server"]

pytestmark = [pytest.mark.slow, pytest.mark.native]
PINNED = f"{SOURCE}@{COMMIT}"


@pytest.fixture
def publish(here, monkeypatch):
    """Returns a function that makes a digest the catalogue's only entry."""

    def write(digest):
        entry = catalog.CatalogEntry("owner/name", COMMIT, digest)
        catalog.CATALOG_FILE.write_bytes(msgspec.json.encode(catalog.Catalog("test", (entry,))))
        catalog.load_catalog.cache_clear()

    monkeypatch.setenv("MAXWELL_DATA_DIR", str(here / "data"))
    monkeypatch.setattr(catalog, "CATALOG_FILE", here / "catalog.json")
    write("0" * 64)
    yield write
    catalog.load_catalog.cache_clear()


def prove(source, **options):
    model = TransformerModel.register(source, **options)
    model.prove_reply([1], max_tokens=1).save("p")
    return model.digest


def test_catalogue_lists_the_tested_models(maxwell):
    listed = maxwell("model", "catalog").out
    assert re.fullmatch(r"([0-9a-f]{64}  hf:\S+@[0-9a-f]{40}\n)+", listed)
    assert all(f"{source}@" in listed for source in SOURCES.values())
    assert "MX1707" in maxwell("model", "catalog", SOURCE, "--recompute").err


@pytest.mark.usefixtures("publish")
def test_commit_is_recorded_outside_the_digest(hub, maxwell):
    digest = TransformerModel.register(hub.directory).digest
    registered = maxwell("model", "register", SOURCE)
    assert (registered.out.strip(), PINNED in registered.err) == (digest, True)
    TransformerModel.register(hub.directory)
    assert json.loads(maxwell("model", "inspect", digest, "--json").out)["checkpoints"] == [PINNED]
    assert PINNED in maxwell("model", "inspect", digest).out


def test_name_needs_no_weights_or_network(hub, publish, maxwell):
    publish(prove(hub.directory))
    shutil.rmtree(ModelStore().folder)
    damaged = ModelStore().folder / ("f" * 64)
    damaged.mkdir(parents=True)
    for name in (SOURCE, PINNED, "hf:Owner/Name", f"{SOURCE}@{COMMIT[:7]}"):
        assert f"checkpoint: {PINNED}\n" in maxwell("verify", "p", "--model", name).out
        TransformerProof.load("p").verify(name)
    for name in (f"{SOURCE}@{'b' * 40}", f"{SOURCE}@main", f"{SOURCE}@", "hf:owner/nam", "hf:"):
        assert "MX1707" in maxwell("verify", "p", "--model", name).err
    assert not hub.requests


@pytest.mark.usefixtures("publish")
@pytest.mark.parametrize(
    "name", ["Owner/Name", "hf:name", f"{SOURCE}@main", f"{SOURCE}@{COMMIT[:6]}"]
)
def test_similar_name_suggests_the_catalogue_entry(maxwell, name):
    error = maxwell("verify", "p", "--model", name).err
    assert "MX1707" in error
    assert PINNED in error


@pytest.mark.usefixtures("publish")
def test_unknown_digest_gets_no_name(here, maxwell):
    digest = prove(write_checkpoint(here / "owner/name", "llama", _name_or_path="owner/name"))
    assert "checkpoint: unknown" in maxwell("verify", "p", "--model", digest).out
    assert json.loads(maxwell("verify", "p", "--model", digest, "--json").out)["checkpoint"] is None
    rejected = maxwell("verify", "p", "--model", SOURCE)
    assert (rejected.code, rejected.out, "unknown model" in rejected.err) == (1, "", True)
    with pytest.raises(ProofError, match="unknown model"):
        TransformerProof.load("p").verify(SOURCE)


@pytest.mark.usefixtures("hub", "publish")
@pytest.mark.parametrize(
    ("source", "options"),
    [(SOURCE, {}), (f"{SOURCE}@v1", {}), (SOURCE, {"hiding": True, "openings": 3})],
)
def test_name_accepts_local_registrations(maxwell, source, options):
    prove(source, **options)
    for name in (source, PINNED):
        assert maxwell("verify", "p", "--model", name).code == 0
        TransformerProof.load("p").verify(name)


def test_entry_is_recomputed_at_its_commit(hub, publish, maxwell):
    wrong = maxwell("model", "catalog", SOURCE, "--recompute")
    assert {revision for _, revision, _ in hub.requests} == {COMMIT}
    assert not list(ModelStore().folder.iterdir())
    digest = TransformerModel.register(hub.directory).digest
    assert (wrong.code, f"does not match; computed {digest}" in wrong.out) == (1, True)
    publish(digest)
    right = maxwell("model", "catalog", "--recompute", "--json")
    assert (right.code, json.loads(right.out)["models"][0]["matches"]) == (0, True)
    assert "already registered" not in right.err
