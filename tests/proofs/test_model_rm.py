"""Tests `maxwell model rm`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from maxwell.proofs import ModelStore, TransformerModel
from support.cli.invocation import Maxwell, here, maxwell
from support.tiny_transformers import write_checkpoint

__all__ = ["here", "maxwell"]

pytestmark = pytest.mark.native

ONNX = str(Path(__file__).resolve().parents[1] / "released/22a1712c/tiny.onnx")


@pytest.fixture
def store(here: Path, monkeypatch: pytest.MonkeyPatch) -> ModelStore:
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(here / "data"))
    return ModelStore()


def test_removes_a_model_but_not_its_checkpoint(
    maxwell: Maxwell, here: Path, store: ModelStore
) -> None:
    source = write_checkpoint(here / "tiny", "gpt2")
    model = TransformerModel.register(source)
    size = model.files.disk_bytes()
    result = maxwell("model", "rm", "--json", "missing", "tiny")
    assert result.code != 0
    assert "MX1707" in result.err
    assert json.loads(result.out)["removed"] == [{"digest": model.digest, "freed_bytes": size}]
    assert not list(store.folder.iterdir())
    assert (source / "model.safetensors").is_file()


@pytest.mark.parametrize("is_damaged", [False, True])
def test_hiding_model_requires_force(maxwell: Maxwell, store: ModelStore, is_damaged: bool) -> None:
    digest = maxwell("model", "register", "--zk", ONNX).out.strip()
    if is_damaged:
        (store.folder / digest / "about.json").write_text("{")
    refused = maxwell("model", "rm", digest[:8])
    assert refused.code != 0
    assert "--force" in refused.err
    assert (store.folder / digest / "hiding/0/seed").is_file()
    assert maxwell("model", "rm", "--force", digest[:8]).code == 0
    assert not list(store.folder.iterdir())
