"""Compares the WebAssembly module with the native verifier, without a browser.

The fuzzed files have an empty proof. Both verifiers must agree on whether they get as far as
reading it, which detects a lenient parser even though every file is rejected.
"""

from __future__ import annotations

import json
import random
import zlib
from dataclasses import replace
from pathlib import Path

import cbor2
import pytest
import wasmtime

from maxwell.errors import ProofError
from maxwell.proofs import ModelStore, TransformerModel, TransformerProof
from support.proofs.transformer_import.tokenizer_variants import TEXTS, VARIANTS, write_variant

pytestmark = [pytest.mark.slow, pytest.mark.native]

REPOSITORY = Path(__file__).resolve().parents[2]
MODULE = REPOSITORY / "build/verifier-module/maxwell_verifier.wasm"
STORED = REPOSITORY / "tests/released/aac8372/proofs"
PLAIN, HIDING = b"\x01", b"\x02\x10\0\0\0"
JSON_OFFSET = 37
END_OF_PROOF = "proof rejected: unexpected end of proof"


@pytest.fixture(scope="module")
def run():
    if not MODULE.exists():
        pytest.skip("run `make verifier` first")
    engine = wasmtime.Engine()
    module = wasmtime.Module.from_file(engine, MODULE)

    def run(data, *, text=False):
        with wasmtime.Store(engine) as store:
            exports = wasmtime.Instance(store, module, []).exports(store)

            def call(name, *arguments):
                start = exports[name](store, *arguments)
                end = start + exports["report_length"](store)
                return json.loads(exports["memory"].read(store, start, end))

            exports["memory"].write(store, b"{}" + data, exports["input"](store, 2 + len(data)))
            return call("verify", 2) | (call("text") if text else {})

    return run


def compare(run, data):
    """Asserts that both verifiers end in the same way, and returns that outcome."""

    def outcome(error):
        return (
            error if error.startswith(("valid", "proof rejected", "invalid data")) else "malformed"
        )

    try:
        proof = TransformerProof.from_bytes(data)
        proof.verify(proof.digest, context=proof.context)
        native = "valid"
    except ProofError as error:
        native = error.message
    found = run(data).get("error", "valid")
    assert outcome(found) == outcome(native), (found, native, data[:2000])
    return outcome(native)


def stub(name="llama", profile=PLAIN, **architecture):
    proof = TransformerProof.load(STORED / f"{name}.proof")
    text = json.dumps(architecture_of(proof) | architecture, separators=(",", ":"))
    header = b"MQH2" + profile + bytes(32) + text.encode()
    return replace(proof, header=header, proof=b"", tokenizer=b"", chat_template=b"")


def architecture_of(proof):
    return json.loads(proof.header[JSON_OFFSET:])


def mutate(rng, data, alphabet=range(256)):
    """Inserts, deletes or replaces a few bytes, often near one end."""
    at = rng.choice((rng.randrange(len(data)), rng.randrange(-64, 64) % (len(data) + 1)))
    inserted, deleted = rng.choice(((1, 1), (1, 1), (1, 1), (0, 1), (1, 0), (9, 1)))
    return data[:at] + bytes(rng.choices(alphabet, k=inserted)) + data[at + deleted :]


@pytest.mark.parametrize("name", ["llama", "bert"])
def test_fuzzed_files(run, name):
    rng, data = random.Random(name), stub(name).to_bytes()
    assert {compare(run, mutate(rng, data)) for _ in range(1000)} >= {"malformed", END_OF_PROOF}


def test_fuzzed_histories(run):
    rng, proof = random.Random(0), stub(profile=HIDING)
    lineage = cbor2.dumps([[proof.header, b"link"]] * 2)
    files = (replace(proof, lineage=mutate(rng, lineage)).to_bytes() for _ in range(500))
    assert {compare(run, data) for data in files} >= {"malformed", END_OF_PROOF}


def test_fuzzed_manifests(run):
    rng, fields = random.Random(0), json.loads(stub().architecture.manifest)
    fields["special_tokens"] = {"a": '\x7f\x1f\b"/é', "\uffff": "", "😀": "\n"}
    scales = ("1", "0x1p-3", "inf", *(x.hex() for x in (0.0, 1.0, -1.0, 5e-324, 2.3e-308, 1.7e308)))
    changes = [{}, *({"output_scale": scale} for scale in scales)]
    changes += [{"max_input_tokens": count} for count in (0, 8192, 8193, 2**32 + 1, 2**70, 1.0)]
    texts = [json.dumps(fields | change, separators=(",", ":")) for change in changes]
    texts += [mutate(rng, texts[0].encode(), b'018adfFpu+-." \\').decode() for _ in range(500)]
    outcomes = [compare(run, stub(manifest=text).to_bytes()) for text in texts]
    assert outcomes[:2] == [END_OF_PROOF, "malformed"]


def test_fuzzed_compression(run):
    rng, proof = random.Random(0), TransformerProof.load(STORED / "llama.proof")
    stream = proof.chat_template
    streams = [zlib.compress(zlib.decompress(stream), 0, 9), stream * 2, stream[:-1], b""]
    streams += [mutate(rng, stream) for _ in range(50)]
    outcomes = [compare(run, replace(proof, chat_template=x).to_bytes()) for x in streams]
    assert outcomes[:4] == ["valid", "malformed", "malformed", "malformed"]
    bomb = replace(proof, chat_template=zlib.compress(bytes(8 << 20)))
    assert run(bomb.to_bytes())["error"] == "the chat template is larger than 1 MiB"


def test_every_truncation_is_named(run):
    data = stub().to_bytes()
    errors = {run(data[:size])["error"] for size in range(1, len(data))}
    assert errors == {"invalid proof file: the file is truncated"}


@pytest.mark.parametrize("profile", [PLAIN, HIDING], ids=["plain", "hiding"])
@pytest.mark.parametrize(
    ("layers", "vocabulary", "tokens", "expected"),
    [
        pytest.param(128, 2**18, 1, "malformed", id="over-2^32-weights"),
        pytest.param(16, 2**18 - 2000, 1, END_OF_PROOF, id="over-2^31-weight-cells"),
        pytest.param(1, 2**18, 8192, "invalid data", id="over-2^32-witness-cells"),
        pytest.param(1, 2**18, 1400, END_OF_PROOF, id="almost-2^30-witness-cells"),
    ],
)
def test_sizes_do_not_overflow_32_bits(run, profile, layers, vocabulary, tokens, expected):
    sizes = {"vocabulary": vocabulary, "context_length": 8192, "width": 2048, "hidden": 2**14}
    proof = stub(profile=profile, layers=architecture_of(stub())["layers"] * layers, **sizes)
    proof = replace(proof, prompt_tokens=(1,), reply_tokens=(1,) * tokens, max_tokens=tokens)
    assert compare(run, proof.to_bytes()).startswith(expected)


@pytest.mark.parametrize("variant", VARIANTS)
def test_text_matches_the_native_tokenizer(run, tmp_path, variant):
    source = write_variant(tmp_path / "checkpoint", variant)
    model = TransformerModel.register(source, store=ModelStore(tmp_path / "store"))
    for prompt in ("".join(TEXTS), [200, 1, 259, 0, 319, 4]):
        proof = model.prove_reply(prompt, max_tokens=2)
        expected = {
            "error": None,
            "prompt": model.codec.decode_all(proof.prompt_tokens),
            "reply": proof.reply_with_special_tokens,
            "canonical": model.codec.is_canonical(proof.prompt_tokens),
            "unknown_tokens": model.codec.count_unknown(proof.prompt_tokens),
        }
        report = run(proof.to_bytes(), text=True)
        assert {key: report.get(key) for key in expected} == expected
