"""Checks the provable length and the bound on proof sizes against the prover."""

from __future__ import annotations

import random
import re

import pytest

from maxwell.errors import ProofError
from maxwell.proofs import TransformerModel
from maxwell.proofs.model_store import ModelStore
from maxwell.proofs.transformers.importer import describe_checkpoint
from maxwell.proofs.transformers.proof_size import refresh_bytes
from support.tiny_transformers import write_checkpoint

pytestmark = [pytest.mark.slow, pytest.mark.native]


def register(directory, family, config, **options):
    source = write_checkpoint(directory / "source", family, **config)
    return TransformerModel.register(source, store=ModelStore(directory / "models"), **options)


def random_shape(generator, family):
    heads, layers = generator.choice([1, 2, 3, 6]), generator.choice([1, 2, 5])
    width, hidden = heads * generator.choice([4, 6, 16]), generator.choice([3, 40, 300])
    shape = {"vocab_size": generator.choice([259, 1000, 20_000])}
    if family != "bert":
        shape["tie_word_embeddings"] = generator.random() < 0.5
    if family == "gpt2":
        return shape | {"n_head": heads, "n_layer": layers, "n_embd": width, "n_inner": hidden}
    if family == "llama":
        shape["num_key_value_heads"] = generator.choice([1, heads])
    return shape | {
        "num_attention_heads": heads,
        "num_hidden_layers": layers,
        "hidden_size": width,
        "intermediate_size": hidden,
    }


@pytest.mark.parametrize("seed", range(48))
def test_proof_size_is_bounded_from_above(tmp_path, seed, record_property):
    generator, family = random.Random(seed), ("bert", "gpt2", "llama")[seed % 3]
    model = register(
        tmp_path,
        family,
        random_shape(generator, family),
        hiding=seed % 2 == 1,
        security=(100, 128)[seed // 2 % 2],
        openings=generator.choice([3, 16, 64, 256]),
    )
    for _ in range(generator.randrange(3) if model.hiding else 0):
        before = model.history_bytes
        model.refresh()
        assert model.history_bytes - before <= refresh_bytes(model.files.header)
    prompt, context = list(generator.randbytes(generator.choice([1, 7, 64, 130]))), bytes(1024)
    if model.is_encoder:
        proof = model.prove_embedding(prompt, context=context)
    else:
        proof = model.prove_reply(prompt, max_tokens=generator.choice([1, 5, 66]), context=context)
    bound = model.proof_bytes(len(prompt), len(proof.reply_tokens))
    ratio = bound / len(proof.to_bytes(tokenizer=False))
    record_property("ratio", ratio)
    assert 1 <= ratio < (2 if model.hiding else 1.3)


def test_size_limit_counts_a_refresh_that_is_due(tmp_path):
    model = register(tmp_path, "gpt2", {}, hiding=True, openings=3)
    limit = model.proof_bytes(1, 1)
    while model.proofs_left:
        model.check_proof_size(1, 1, limit)
        model.prove_reply([1], max_tokens=1)
    with pytest.raises(ProofError, match="refresh history"):
        model.check_proof_size(1, 1, limit)


@pytest.mark.parametrize("layers", [2, 40], ids=["cell-limit", "tile-limit"])
def test_reported_lengths_are_the_longest_that_fit(tmp_path, layers):
    config = {"max_position_embeddings": 8192, "num_hidden_layers": layers, "vocab_size": 5000}
    model = register(tmp_path, "llama", config | {"num_attention_heads": 4 if layers == 2 else 2})
    info = describe_checkpoint(tmp_path / "source")
    total, reply = info.provable_length, info.provable_reply_length
    assert reply < total < info.context_length

    def refusal(*lengths):
        with pytest.raises(ProofError, match=f"at most {total:,} tokens") as caught:
            model.check_provable(*lengths)
        return caught.value.message.replace(",", "")

    room = int(re.search(r"reply of at most (\d+)", refusal(100, 8000))[1])
    prompt = int(re.search(r"prompt of at most (\d+)", refusal(8000, 100))[1])
    for lengths in [(total - 1, 1), (1, reply), (100, room), (prompt, 100)]:
        assert model.proving_bytes(*lengths) > 0
    for lengths in [(total, 1), (1, reply + 1), (100, room + 1), (prompt + 1, 100)]:
        refusal(*lengths)
