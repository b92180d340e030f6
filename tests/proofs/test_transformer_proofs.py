"""Tests generating, proving and verifying through the Python API, and fuzzes the proof file."""

from __future__ import annotations

import random
import zlib
from dataclasses import replace
from pathlib import Path

import cbor2
import numpy as np
import pytest

from maxwell.errors import ProofError
from maxwell.proofs import ModelStore, Proof, TransformerModel, TransformerProof
from maxwell.proofs.transformers.sampling import Sampler
from support.tiny_transformers import write_checkpoint

pytestmark = [pytest.mark.slow, pytest.mark.native]

CONTEXT = b"nonce"


def register(directory: Path, family: str, **config: object) -> TransformerModel:
    source = write_checkpoint(directory / "checkpoint", family, **config)  # pyright: ignore[reportArgumentType]
    return TransformerModel.register(source, store=ModelStore(directory / "store"))


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> TransformerModel:
    return register(tmp_path_factory.mktemp("gpt2"), "gpt2")


@pytest.fixture(scope="module")
def proof(model: TransformerModel) -> TransformerProof:
    return model.prove_reply("Hello", max_tokens=4, context=CONTEXT)


def assert_rejected(proof: TransformerProof, digest: str, context: bytes = CONTEXT) -> None:
    with pytest.raises(ProofError) as caught:
        TransformerProof.from_bytes(proof.to_bytes()).verify(digest, context=context)
    assert caught.value.code == "MX1706"


def test_proof_survives_encoding(model: TransformerModel, proof: TransformerProof) -> None:
    loaded = TransformerProof.from_bytes(proof.to_bytes())
    with pytest.raises(ProofError, match="has not been verified"):
        _ = loaded.reply
    loaded.verify(model.digest, context=CONTEXT)
    assert loaded.reply_tokens == tuple(model.generate(list(b"Hello"), max_tokens=4))
    assert (loaded.prompt, loaded.max_tokens, loaded.stop_reason) == ("Hello", 4, "max_tokens")
    assert loaded.reply == bytes(loaded.reply_tokens).decode(errors="replace")
    assert (loaded.hiding, loaded.security) == (False, 100)
    assert loaded.to_bytes() == proof.to_bytes()


def test_tokenizer_can_be_omitted(model: TransformerModel, proof: TransformerProof) -> None:
    loaded = TransformerProof.from_bytes(proof.to_bytes(tokenizer=False))
    loaded.verify(model, context=CONTEXT)
    assert (loaded.tokenizer, loaded.prompt) == (b"", "Hello")


@pytest.mark.tier("ci")
def test_changed_token_is_rejected(proof: TransformerProof) -> None:
    first, *rest = proof.reply_tokens
    assert_rejected(replace(proof, reply_tokens=(first ^ 1, *rest)), proof.digest)
    assert_rejected(replace(proof, reply_tokens=(first, *rest[:-1], rest[-1] ^ 1)), proof.digest)
    assert_rejected(replace(proof, prompt_tokens=tuple(b"Jello")), proof.digest)
    assert_rejected(replace(proof, prompt_tokens=(2**32 - 1,) * 5), proof.digest)


def test_truncated_reply_is_rejected(proof: TransformerProof) -> None:
    shorter = replace(proof, reply_tokens=proof.reply_tokens[:-1])
    assert_rejected(shorter, proof.digest)
    assert_rejected(replace(shorter, max_tokens=3), proof.digest)
    assert_rejected(replace(proof, max_tokens=5), proof.digest)


def test_reply_token_cannot_be_moved_into_the_prompt(proof: TransformerProof) -> None:
    prompt, reply = proof.prompt_tokens + proof.reply_tokens[:1], proof.reply_tokens[1:]
    moved = replace(proof, prompt_tokens=prompt, reply_tokens=reply, max_tokens=3)
    assert_rejected(moved, proof.digest)


def test_replayed_proof_is_rejected(proof: TransformerProof) -> None:
    assert_rejected(proof, proof.digest, b"other")
    assert_rejected(replace(proof, context=b"other"), proof.digest, b"other")


def test_smaller_model_is_rejected(proof: TransformerProof, tmp_path: Path) -> None:
    cheap = register(tmp_path, "gpt2", n_layer=1).prove_reply("Hi", max_tokens=1, context=CONTEXT)
    assert_rejected(cheap, proof.digest)
    assert_rejected(replace(cheap, header=proof.header), proof.digest)


def test_swapped_tokenizer_is_rejected(proof: TransformerProof) -> None:
    original = zlib.decompress(proof.tokenizer)
    swapped = original.replace(b'"H"', b'"?H"')
    assert swapped != original
    assert_rejected(replace(proof, tokenizer=zlib.compress(swapped)), proof.digest)
    assert_rejected(replace(proof, chat_template=zlib.compress(b"added")), proof.digest)


def test_reply_cannot_be_presented_as_an_embedding(proof: TransformerProof) -> None:
    assert_rejected(replace(proof, output=(1,) * 24), proof.digest)


def test_reply_stops_at_an_end_token(proof: TransformerProof, tmp_path: Path) -> None:
    end = proof.reply_tokens[0]
    model = register(tmp_path, "gpt2", eos_token_id=end)
    ended = model.prove_reply("Hello", max_tokens=9)
    ended.verify(model.digest)
    assert (ended.reply_tokens, ended.stop_reason, ended.reply) == ((end,), "end_token", "")


def test_reply_that_is_not_greedy_has_no_proof(
    model: TransformerModel, proof: TransformerProof
) -> None:
    *start, last = proof.reply_tokens
    for reply in ([], start, [*start, last, last], [*start, -1], [*start, last ^ 1]):
        with pytest.raises(ProofError) as caught:
            model.prove_reply("Hello", max_tokens=4, reply=reply)
        assert caught.value.code == "MX1705"


def test_invalid_requests_fail_before_generation(model: TransformerModel) -> None:
    for prompt, max_tokens in (([], 1), ([1], 0), ([257], 1), ([-1], 1), ([1] * 256, 1)):
        with pytest.raises(ProofError) as caught:
            model.generate(prompt, max_tokens=max_tokens)
        assert caught.value.code == "MX1746"
    for temperature in (-1.0, float("nan"), float("inf")):
        with pytest.raises(ProofError, match="invalid temperature"):
            model.generate([1], max_tokens=1, temperature=temperature)
    with pytest.raises(ProofError, match="has no embedding"):
        model.embed("Hi")


def test_whole_context_can_be_generated(model: TransformerModel) -> None:
    assert 1 <= len(list(model.generate([1] * 254, max_tokens=2))) <= 2


def test_sampling_is_seeded_and_approaches_greedy(model: TransformerModel) -> None:
    def sample(temperature: float, seed: int, top_p: float = 1.0) -> list[int]:
        options = {"temperature": temperature, "top_p": top_p}
        return list(model.generate([1], max_tokens=8, seed=seed, **options))

    assert sample(5, seed=1) == sample(5, seed=1) != sample(5, seed=-2)
    assert sample(1e-320, seed=1) == sample(5, seed=1, top_p=0) == sample(0, seed=1)


def test_sampler_follows_the_softmax_within_the_nucleus() -> None:
    logits = np.rint(np.log([0.1, 0.6, 0.3]) * 2048).astype("<i8").tobytes()
    for top_p, expected in ((1.0, [0.1, 0.6, 0.3]), (0.8, [0, 2 / 3, 1 / 3])):
        sampler = Sampler(1 / 1024, 2.0, top_p, seed=0)
        counts = np.bincount([sampler.sample(logits) for _ in range(2_000)], minlength=3)
        assert np.allclose(counts / 2_000, expected, atol=0.04)


def test_changed_embedding_is_rejected(tmp_path: Path) -> None:
    encoder = register(tmp_path, "bert")
    proof = encoder.prove_embedding("Hi", context=CONTEXT)
    proof.verify(encoder.digest, context=CONTEXT)
    assert np.array_equal(proof.embedding, encoder.embed("Hi"))
    first, *rest = proof.output
    for output in ((first + 1, *rest), (-(2**63), *rest), tuple(rest)):
        assert_rejected(replace(proof, output=output), proof.digest)


def test_onnx_loader_names_the_right_class(proof: TransformerProof, tmp_path: Path) -> None:
    proof.save(tmp_path / "reply.proof")
    with pytest.raises(ProofError, match="is a transformer proof"):
        Proof.load(tmp_path / "reply.proof")


def mutate(data: bytes, generator: random.Random) -> bytes:
    index = generator.randrange(len(data))
    match generator.randrange(4):
        case 0:
            return data[:index]
        case 1:
            return data[:index] + generator.randbytes(generator.randint(1, 8)) + data[index:]
        case 2:
            return data[:index] + data[index + generator.randint(1, 8) :]
        case _:
            return (
                data[:index] + bytes([data[index] ^ generator.randint(1, 255)]) + data[index + 1 :]
            )


@pytest.mark.parametrize("rounds", [100, 1_500])
def test_mutated_files_are_rejected_or_prove_the_same(proof: TransformerProof, rounds: int) -> None:
    generator = random.Random(rounds)
    original = proof.to_bytes()
    fields = cbor2.loads(original)
    names = sorted({*fields, "lineage", "chat_template", "output", "text"})
    values = [None, True, -1, 0, 2**64, 2**200, 1.5, "a", [], {}, b"", b"\x01", bytes(40_000)]
    values += [f"maxwell-proof/{number}" for number in range(1, 6)]
    for _ in range(rounds):
        name = generator.choice(names)
        if generator.random() < 0.2:
            data = mutate(original[:200], generator) + original[200:]
        else:
            can_mutate = isinstance(fields.get(name), bytes) and generator.random() < 0.7
            value = mutate(fields[name], generator) if can_mutate else generator.choice(values)
            data = cbor2.dumps(fields | {name: value}, canonical=True)
        try:
            loaded = TransformerProof.from_bytes(data)
            loaded.verify(proof.digest, context=CONTEXT)
        except ProofError as error:
            assert error.code == "MX1706", (name, error)  # noqa: PT017 - either outcome is valid
        else:  # Only the compression of the tokenizer has more than one encoding.
            assert loaded.to_bytes(tokenizer=False) == proof.to_bytes(tokenizer=False)
            assert (loaded.prompt, loaded.reply) == (proof.prompt, proof.reply)
