"""A model's name keeps its digest when other variants are registered."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from maxwell.errors import ProofError
from maxwell.proofs import ModelStore, TransformerModel
from support.cli.invocation import Maxwell, here, maxwell
from support.tiny_transformers import write_checkpoint

__all__ = ["here", "maxwell"]

pytestmark = [pytest.mark.slow, pytest.mark.native]
ONNX = Path(__file__).resolve().parents[2] / "examples/models/digits_mlp_int8.onnx"


@pytest.fixture
def source(here: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(here / "data"))
    return str(write_checkpoint(here / "checkpoints/tiny", "bert"))


@pytest.mark.parametrize("levels", [(100, 128), (128, 100)], ids=["100-first", "128-first"])
def test_first_registration_keeps_the_name(source: str, levels: tuple[int, int]) -> None:
    digests = {bits: TransformerModel.register(source, security=bits).digest for bits in levels}
    TransformerModel.register(source, security=levels[1])
    for reference in (source, "tiny"):
        assert TransformerModel.resolve(reference).digest == digests[levels[0]]
        for bits, digest in digests.items():
            assert TransformerModel.resolve(reference, security=bits).digest == digest
    with pytest.raises(ProofError, match="registered with 128 bits"):
        TransformerModel.resolve(digests[128], security=100)


def test_older_model_does_not_take_a_name_through_an_alias(source: str, here: Path) -> None:
    TransformerModel.register(write_checkpoint(here / "other", "bert"))
    digest = TransformerModel.register(source, security=128).digest
    TransformerModel.register(source)
    assert ModelStore().find("tiny") == digest


def test_verify_accepts_any_variant_and_rm_requires_one(maxwell: Maxwell, source: str) -> None:
    first = maxwell("model", "register", source).out.strip()
    second = maxwell("model", "register", source, "--security", "128")
    assert f"still selects {first[:16]}" in second.err
    TransformerModel.stored(second.out.strip()).prove_embedding("a").save("p")
    assert maxwell("verify", "p", "--model", "tiny").code == 0
    assert "2 models match" in maxwell("model", "rm", "tiny").err
    TransformerModel.register(write_checkpoint(Path("other"), "bert", seed=1))
    assert maxwell("verify", "p", "--model", "other").code == 1


@pytest.mark.usefixtures("source")
def test_onnx_file_keeps_its_security_level(maxwell: Maxwell) -> None:
    digests = [maxwell("model", "register", str(ONNX), "--security", n).out for n in ("100", "128")]
    store = ModelStore()
    sha256 = store.metadata(digests[0].strip()).source_sha256
    assert store.find_source(sha256) == store.find_source(sha256, security=100) == digests[0][:64]


def test_unknown_model_hints(maxwell: Maxwell, source: str) -> None:
    assert "model register hf:a/b" in maxwell("verify", "p", "--model", "hf:a/b").err
    assert "full 64-digit digest" in maxwell("verify", "p", "--model", "ab" * 8).err
    digest = TransformerModel.register(source).digest
    assert "at least 8 digits" in maxwell("model", "inspect", digest[:4]).err


def test_list_never_truncates(
    maxwell: Maxwell, source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "long-" * 20
    digest = TransformerModel.register(Path(source).rename(name)).digest
    monkeypatch.setenv("COLUMNS", "40")
    heading, row = maxwell("model", "ls").out.splitlines()
    assert heading.split()[:2] == ["DIGEST", "NAME"]
    assert row.split()[:2] == [digest[:16], name]
    assert row.endswith("KiB  100 bits")
    assert digest in json.loads(maxwell("model", "ls", "--json").out)["models"]
