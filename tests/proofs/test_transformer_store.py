"""Tests registering transformers, damaged stores, and hiding commitments."""

from __future__ import annotations

import os
import shutil
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from maxwell.errors import ProofError
from maxwell.proofs import Model, ModelStore, TransformerModel, TransformerProof
from support.tiny_transformers import write_checkpoint

pytestmark = [pytest.mark.slow, pytest.mark.native]


@pytest.fixture
def store(tmp_path: Path) -> ModelStore:
    return ModelStore(tmp_path / "store")


@pytest.fixture
def source(tmp_path: Path) -> Path:
    return write_checkpoint(tmp_path / "tiny", "llama", num_hidden_layers=1)


def flip_byte(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 8 * 2] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize("hiding", [False, True])
def test_registering_twice_commits_once(store: ModelStore, source: Path, hiding: bool) -> None:
    steps: list[str] = []
    copy = shutil.copytree(source, source.with_name("copy"))
    digests = {
        TransformerModel.register(path, hiding=hiding, progress=steps.append, store=store).digest
        for path in (source, copy)
    }
    assert {path.name for path in store.folder.iterdir()} == digests
    assert {store.find("tiny"), store.find("copy")} == digests
    assert sum(step.startswith("committing") for step in steps) == 1


def test_directory_is_imported_again_only_if_it_changed(store: ModelStore, source: Path) -> None:
    first = TransformerModel.resolve(source, store=store)
    (source / "reply.proof").touch()
    steps: list[str] = []
    assert (
        TransformerModel.resolve(source, store=store, progress=steps.append).digest == first.digest
    )
    assert not steps
    write_checkpoint(source, "llama", seed=1, num_hidden_layers=1)
    assert TransformerModel.resolve(source, store=store).digest != first.digest


def test_interrupted_registration_changes_nothing(store: ModelStore, source: Path) -> None:
    def interrupt(step: str) -> None:
        if "commit" in step:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        TransformerModel.register(source, store=store, progress=interrupt)
    assert not list(store.folder.iterdir())


def test_only_abandoned_staging_directories_are_deleted(store: ModelStore) -> None:
    with store.staging(private=False) as active:
        abandoned, recent = store.folder / ".new-abandoned", store.folder / ".new-recent"
        (abandoned / "model").mkdir(parents=True)
        recent.mkdir()
        for path in (abandoned, active.parent):
            os.utime(path, (0, 0))
        with store.staging(private=False):
            assert (active.exists(), recent.exists(), abandoned.exists()) == (True, True, False)


def test_unwritable_store_is_reported(source: Path) -> None:
    with pytest.raises(ProofError, match="failed to write") as caught:
        TransformerModel.register(source, store=ModelStore(source / "config.json" / "store"))
    assert caught.value.code == "MX1715"


@pytest.mark.parametrize(
    "name",
    [
        "weights.bin",
        "header.bin",
        "tokenizer.json",
        "chat_template.jinja",
        "about.json",
    ],
)
def test_damage_is_reported_and_repaired(store: ModelStore, source: Path, name: str) -> None:
    digest = TransformerModel.register(source, store=store).digest
    path = store.folder / digest / name
    if name == "about.json":
        path.write_text("{")
    else:
        flip_byte(path)

    def generate() -> list[int]:
        model = TransformerModel.stored(digest, store)
        return list(model.generate(model.codec.encode("Hi"), max_tokens=1))

    for use in (
        generate,
        lambda: TransformerModel.stored(digest, store).prove_reply("a", max_tokens=1),
    ):
        with pytest.raises(ProofError, match="is corrupt") as caught:
            use()
        assert caught.value.code == "MX1715"
    assert TransformerModel.register(source, store=store).digest == digest
    assert generate()


def test_commitment_cache_is_reused_or_rebuilt(store: ModelStore, source: Path) -> None:
    digest = TransformerModel.register(source, store=store).digest
    cache = store.folder / digest / "commitment.bin"
    content, inode = cache.read_bytes(), cache.stat().st_ino
    TransformerModel.stored(digest, store).load(prover=True)
    assert cache.stat().st_ino == inode
    flip_byte(cache)
    TransformerModel.stored(digest, store).load(prover=True)
    assert cache.read_bytes() == content
    cache.unlink()
    assert list(TransformerModel.stored(digest, store).generate([1], max_tokens=1))
    assert not cache.exists(), "inference does not need the commitment"
    with pytest.raises(ProofError, match="is a transformer"):
        Model.stored(digest, store)


def test_hiding_model_is_private_and_has_64_openings(store: ModelStore, source: Path) -> None:
    model = TransformerModel.register(source, hiding=True, store=store)
    assert (model.hiding, model.openings, model.proofs_left) == (True, 64, 62)
    directory = store.folder / model.digest
    for path in (directory, *(directory / "hiding").rglob("*")):
        assert not stat.S_IMODE(path.stat().st_mode) & 0o077, path
    assert not (directory / "commitment.bin").exists()


def test_instances_share_openings_and_refreshes(store: ModelStore, source: Path) -> None:
    first = TransformerModel.register(source, hiding=True, openings=3, store=store)
    second = TransformerModel.stored(first.digest, store)
    with pytest.raises(ProofError, match="invalid reply"):
        first.prove_reply("a", max_tokens=2, reply=[1])
    assert second.proofs_left == 2, "an invalid request spends no opening"
    for model in (first, second):
        model.prove_reply("a", max_tokens=1).verify(first.digest)
    with pytest.raises(ProofError) as caught:
        first.prove_reply("a", max_tokens=1)
    assert caught.value.code == "MX1716"
    second.refresh()
    proof = TransformerProof.from_bytes(first.prove_reply("a", max_tokens=1).to_bytes())
    proof.verify(first.digest)
    assert (proof.hiding, bool(proof.lineage), second.proofs_left) == (True, True, 0)


@pytest.mark.parametrize("name", ["seed", "openings"])
def test_model_with_damaged_secrets_is_registered_anew(
    store: ModelStore, source: Path, name: str
) -> None:
    digest = TransformerModel.register(source, hiding=True, store=store).digest
    path = store.folder / digest / "hiding" / "0" / name
    if name == "seed":
        flip_byte(path)
    else:
        path.unlink()
    with pytest.raises(ProofError) as caught:
        TransformerModel.stored(digest, store).prove_reply("a", max_tokens=1)
    assert caught.value.code == "MX1715"
    fresh = TransformerModel.register(source, hiding=True, store=store)
    assert fresh.digest != digest
    assert TransformerModel.resolve(source, hiding=True, store=store).digest == fresh.digest


def test_concurrent_provers_refresh_an_exhausted_commitment_once(
    store: ModelStore, source: Path
) -> None:
    model = TransformerModel.register(source, hiding=True, openings=4, store=store)
    hidden, _ = model.files.current_commitment()
    assert hidden is not None
    while model.proofs_left:
        hidden.spend_for_proof()
    provers = [TransformerModel.stored(model.digest, store) for _ in range(3)]
    with ThreadPoolExecutor(len(provers)) as pool:
        list(pool.map(TransformerModel.refresh_if_exhausted, provers))
    assert sorted(p.name for p in (model.files.directory / "hiding").iterdir()) == ["0", "1"]
    assert (hidden.openings.used(), model.proofs_left) == (3, 1)


def test_refresh_is_logged_and_counts_toward_the_proof_size(tmp_path, caplog):
    source, store = write_checkpoint(tmp_path / "tiny", "gpt2"), ModelStore(tmp_path / "models")
    model = TransformerModel.register(source, hiding=True, openings=3, store=store)
    before = model.proof_bytes(1, 1)
    while model.proofs_left:
        model.prove_reply([1], max_tokens=1)
    assert model.refresh_if_exhausted()
    assert not model.refresh_if_exhausted()
    assert "every later proof" in caplog.text
    with pytest.raises(ProofError, match="history") as caught:
        model.check_provable(1, 1, proof_bytes_max=before)
    assert caught.value.code == "MX1748"
    proof = model.prove_reply([1], max_tokens=1)
    assert abs(model.proof_bytes(1, 1) - before - len(proof.lineage)) < 32
