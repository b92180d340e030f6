"""Verifies a new proof of a catalogued model. Too expensive for `make test-verifier`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from maxwell.proofs import ModelStore, TransformerModel
from support.published_models import cached_source

pytestmark = [pytest.mark.slow, pytest.mark.native]


def test_page_verifies_a_smollm2_reply(verifier, tmp_path):
    source = cached_source("smollm2")
    model = TransformerModel.register(source, store=ModelStore(tmp_path))
    question = "Is Paris the capital of France? Answer Yes or N\u034fo."
    proof = model.prove_chat([{"role": "user", "content": question}], max_tokens=16)
    shown = verifier.check(proof.to_bytes(), model=source, prompt=proof.prompt)
    assert shown["state"] == "verified"
    assert shown["model"] == source
    assert r"Yes or N\u034fo.<|im_end|>" in shown["prompt"]
    assert shown["reply"] == proof.reply
    changed = replace(proof, reply_tokens=(proof.reply_tokens[0] + 1, *proof.reply_tokens[1:]))
    assert verifier.check(changed.to_bytes())["state"] == "rejected"
