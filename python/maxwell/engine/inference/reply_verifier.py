"""Verifies the proof of a reply in the prover process. It needs no weights and no model store."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.inference.reply_requests import pack_tokens
from maxwell.errors import ProofError
from maxwell.proofs.transformers.proof import TransformerProof

if TYPE_CHECKING:
    from maxwell.engine.inference.prover_protocol import Job


def verify_reply(job: Job) -> None:
    """Verifies a proof file against the order's model and prompt, and the committed reply.

    Raises:
        ProofError: MX1712 if the proof states another prompt, token limit or reply; MX1706 if it is
            invalid, or is for another model or claim.
    """
    try:
        proof = TransformerProof.from_bytes(job.proof)
        # Compare the statement first, which costs far less than verification.
        if pack_tokens((proof.max_tokens, *proof.prompt_tokens)) != job.input:
            raise ProofError("the proof is for another prompt or token limit", code="MX1712")
        if pack_tokens(proof.reply_tokens) != job.output:
            raise ProofError("the proof is for another reply than the committed one", code="MX1712")
        proof.verify(job.digest, context=job.context)
    except ProofError as error:
        if error.code == "MX1712":
            raise
        raise ProofError(error.message, code="MX1706") from error
