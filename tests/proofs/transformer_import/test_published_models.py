"""Registers, proves and verifies published models through the CLI, from the Hugging Face cache.

The expected embedding and replies come from Hugging Face Transformers in float32.
"""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

import pytest

from support.program import maxwell
from support.published_models import SOURCES, cached_source

pytestmark = [pytest.mark.slow, pytest.mark.native]

MINILM_WEIGHTS_SHA256 = "e2a3b50774b4937479cdffed42e180058a73884503a8278880a9ea3e9ec04fd2"
COUNTING = ("One, two, three, four,", " five, six, seven, eight,", "max_tokens")
REPLIES = {
    "distilgpt2": COUNTING,
    "gpt2": COUNTING,
    "smollm2": ("What is the capital of France?", "The capital of France is Paris.", "end_token"),
}


def prove_and_verify(directory: Path, name: str, *options: str) -> dict:
    """Returns the statement that a verifier with an empty model store accepts."""

    def run(store: str, *arguments: str):
        env = {"MAXWELL_DATA_DIR": str(directory / store)}
        return maxwell(*arguments, cwd=directory, env=env, timeout_s=280)

    registered = run("prover", "model", "register", cached_source(name))
    assert registered.code == 0, registered.err
    digest = registered.out.strip()
    proved = run("prover", "prove", digest, *options, "--context", "01", "--out", "out.proof")
    assert proved.code == 0, proved.err
    verify = ("verify", "out.proof", "--model", SOURCES[name], *options, "--json", "--context")
    assert run("verifier", *verify, "02").code == 1
    verified = run("verifier", *verify, "01")
    assert verified.code == 0, verified.err
    return json.loads(verified.out)


@pytest.mark.tier("ci")
def test_minilm_embedding_is_proved(tmp_path):
    text = "A proof shows that the model computed this embedding."
    statement = prove_and_verify(tmp_path, "minilm", "--prompt", text)
    expected = [-0.06766, -0.01643, 0.06128, 0.02127, 0.08189, 0.12036]
    assert statement["embedding"][:6] == pytest.approx(expected, abs=1e-3)
    (weights,) = (tmp_path / "prover").rglob("weights.bin")
    assert hashlib.sha256(weights.read_bytes()).hexdigest() == MINILM_WEIGHTS_SHA256


def test_minilm_catalogue_entry_is_reproduced(tmp_path):
    source, env = cached_source("minilm"), {"MAXWELL_DATA_DIR": str(tmp_path)}
    done = maxwell("model", "catalog", source, "--recompute", cwd=tmp_path, env=env, timeout_s=280)
    assert done.code == 0, done.out.decode() + done.err
    assert done.out.decode().endswith(f"  {source}: matches\n")


@pytest.mark.parametrize("name", REPLIES)
def test_language_model_reply_is_proved(tmp_path, name):
    prompt, reply, stop_reason = REPLIES[name]
    statement = prove_and_verify(tmp_path, name, "--prompt", prompt, "--max-tokens", "8")
    assert (statement["reply"], statement["stop_reason"]) == (reply, stop_reason)
