"""Checks the import's comparison with the float checkpoint."""

from __future__ import annotations

import json

import pytest

from maxwell.proofs.transformers.importer import import_checkpoint
from support.program import maxwell
from support.proofs.transformer_import.variants import VARIANTS, write_modules, write_variant
from support.tiny_transformers import (
    CONFIGS,
    random_tensors,
    write_checkpoint,
    write_json,
    write_safetensors,
)

pytestmark = [pytest.mark.native, pytest.mark.slow]


def run(directory, *arguments):
    env = {"MAXWELL_DATA_DIR": str(directory / "data")}
    result = maxwell("model", *arguments, cwd=directory, env=env)
    assert result.code == 0, result.err
    return result


@pytest.mark.parametrize("hiding", [False, True])
@pytest.mark.parametrize("name", VARIANTS)
def test_every_supported_setting_agrees(tmp_path, name, hiding):
    source = write_variant(tmp_path / "source", name)
    agreement = import_checkpoint(source, tmp_path / "model", hiding=hiding)
    assert agreement.value > (0.99999 if name.startswith("bert") else 0.97)
    assert (agreement.tokens, agreement.warning()) == (192, None)


@pytest.mark.parametrize(("family", "metric"), [("llama", "top_token"), ("bert", "cosine")])
def test_outlier_key_channels_cause_a_warning(tmp_path, family, metric):
    source = write_checkpoint(tmp_path / "source", family)
    tensors = random_tensors(family, CONFIGS[family])
    for name, tensor in tensors.items():  # The float scores stay the same.
        if "k_proj" in name or ".key." in name:
            tensor[::3] *= 1 << 15
        elif "q_proj" in name or ".query." in name:
            tensor[::3] /= 1 << 15
    write_safetensors(source / "model.safetensors", tensors)
    result = run(tmp_path, "register", "./source", "--json", "--quiet")
    assert "warning: low agreement" in result.err
    agreement = json.loads(result.out)["agreement"]
    assert (agreement["metric"], agreement["low"]) == (metric, True)
    assert json.loads(run(tmp_path, "inspect", "source", "--json").out)["agreement"] == agreement


def test_lengths_are_the_same_before_and_after_registration(tmp_path):
    source = write_checkpoint(tmp_path / "source", "bert")
    write_modules(source, {"pooling_mode_mean_tokens": True})
    write_json(source / "sentence_bert_config.json", {"max_seq_length": 16})
    before = json.loads(run(tmp_path, "inspect", "./source", "--json").out)
    assert "cosine similarity" in run(tmp_path, "register", "./source").err
    after = json.loads(run(tmp_path, "inspect", "./source", "--json").out)
    for shown in (before, after):
        assert (shown["context_length"], shown["provable_length"]) == (16, 16)
