"""The verifier page's test in CI; `make test-verifier` runs the others."""

from dataclasses import replace

import pytest

from maxwell.cli.ui.proved_text import escape_invisible
from maxwell.proofs import TransformerProof
from support.verifier.stored_proofs import STORED

pytestmark = [pytest.mark.slow, pytest.mark.native, pytest.mark.tier("ci")]


def test_page_accepts_a_released_proof_and_rejects_a_changed_reply(verifier):
    proof = TransformerProof.load(STORED / "llama.proof")
    proof.verify(proof.digest, context=proof.context)
    shown = verifier.check(
        proof.to_bytes(), model=proof.digest, prompt=proof.prompt, context=proof.context.hex()
    )
    assert shown["verdict"] == "Valid for the expected digest", shown["reason"]
    assert shown["reply"] == escape_invisible(proof.reply)

    first, *rest = proof.reply_tokens
    shown = verifier.check(replace(proof, reply_tokens=(first ^ 1, *rest)).to_bytes())
    assert (shown["state"], shown["statement"]) == ("rejected", "")
