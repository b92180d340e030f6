"""Proved text is displayed without hiding any character or token."""

from __future__ import annotations

import json
import random
import re
import sys
import unicodedata
from pathlib import Path

import pytest

from maxwell.cli.ui.proved_text import escape_invisible
from maxwell.proofs import TransformerModel
from support.cli.invocation import here, maxwell
from support.tiny_transformers import write_checkpoint

pytestmark = pytest.mark.slow

__all__ = ["here", "maxwell"]

VECTORS = json.loads(Path(__file__).with_name("display_vectors.json").read_text())


@pytest.mark.parametrize("vector", VECTORS)
def test_shared_vectors(vector):
    assert escape_invisible(vector["text"]) == vector["shown"]


def test_characters_that_unicode_describes_as_invisible_are_escaped():
    invisible = re.compile(r"VARIATION SELECTOR|HANGUL.*FILLER|GRAPHEME JOINER|PATTERN BLANK")
    text = "".join(
        c
        for c in map(chr, range(sys.maxunicode + 1))
        if unicodedata.category(c) in {"Cc", "Cf", "Zs", "Zl", "Zp"}
        or invisible.search(unicodedata.name(c, ""))
    )
    assert len(text) > 500
    assert re.fullmatch(r"[ -~\n]+", escape_invisible(text))


def test_escaping_is_reversible():
    rng = random.Random(0)
    escape = re.compile(r"\\(x[0-9a-f]{2}|u[0-9a-f]{4}|U[0-9a-f]{8})")
    parts = [*"\\\\xuU \n\t\u034f\U000e0041", "5c", "034f", "000e0041"]
    for _ in range(5_000):
        text = "".join(rng.choices(parts, k=8))
        assert escape.sub(lambda m: chr(int(m[1][1:], 16)), escape_invisible(text)) == text


@pytest.mark.native
def test_commands_show_invisible_characters_and_special_tokens(maxwell, here, monkeypatch):
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(here / "data"))
    source, prompt = write_checkpoint(here / "tiny", "llama"), "N\u034fo"
    model = TransformerModel.register(source)
    (token,) = model.generate(list(prompt.encode()), max_tokens=1)
    # Turn the token that the model generates into a special token.
    tokenizer = json.loads((source / "tokenizer.json").read_text())
    vocabulary = tokenizer["model"]["vocab"]
    tokenizer["model"]["vocab"] = {
        "<|tool|>" if n == token else t: n for t, n in vocabulary.items()
    }
    added = tokenizer["added_tokens"]
    added.insert(0, added[0] | {"id": token, "content": "<|tool|>"})
    (source / "tokenizer.json").write_text(json.dumps(tokenizer))

    options = ("--raw", "--prompt", prompt, "--max-tokens", "1")
    assert maxwell("prove", str(source), *options).out == "<|tool|>\n"
    verify = ("verify", "reply.proof", "--model", "tiny")
    shown = maxwell(*verify)
    assert "  | N\\u034fo\nreply (1 token):\n  | <|tool|>\n" in shown.out
    assert "prompt was not compared" in shown.err
    compared = maxwell(*verify, *options)
    assert (compared.code, "not compared" in compared.err) == (0, False)
    fields = json.loads(maxwell(*verify, "--json").out)
    assert (fields["reply"], fields["reply_with_special_tokens"]) == ("", "<|tool|>")


@pytest.mark.native
def test_tokens_without_text_are_shown_by_id(maxwell, here, monkeypatch):
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(here / "data"))
    model = TransformerModel.register(write_checkpoint(here / "tiny", "llama", vocab_size=5000))
    proof = model.prove_reply([*b"N", 300, 301, *"ö".encode()], max_tokens=1)
    proof.save("reply.proof")
    shown = maxwell("verify", "reply.proof", "--model", "tiny").out
    assert "  | N<token 300><token 301>ö\n" in shown
    assert f"  | <token {proof.reply_tokens[0]}>\n" in shown
    assert (proof.prompt, proof.reply) == ("Nö", "")
