"""`maxwell verify` for the proof of a language model's reply or an encoder's embedding."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from maxwell.cli.options.prompt_flags import reject_options
from maxwell.cli.ui import transformer_proof_output as output
from maxwell.cli.ui.console import print_hint, print_note, print_warning
from maxwell.errors import ProofError
from maxwell.proofs.transformers.catalog import load_catalog

if TYPE_CHECKING:
    from maxwell.cli.options.output_flags import Settings
    from maxwell.cli.options.prompt_flags import PromptFlags
    from maxwell.cli.ui.step_progress import Stages
    from maxwell.proofs.transformers.proof import TransformerProof


def report_transformer(
    settings: Settings, stages: Stages, proof: TransformerProof, flags: PromptFlags, *, json: bool
) -> None:
    """Prints a verified proof's statement; raises MX1706 if it does not match the flags."""
    expected = flags.read()
    if proof.is_embedding:
        reject_options(flags.decoder_options, "the proof of an embedding")
    if flags.max_tokens not in {None, proof.max_tokens}:
        raise ProofError(
            f"the proof has a token limit of {proof.max_tokens:,}, expected {flags.max_tokens:,}",
            code="MX1706",
        )
    has_text = _has_tokenizer(proof)
    if expected is not None:
        _check_prompt(proof, flags, expected, has_text=has_text)
    canonical = proof.codec.is_canonical(proof.prompt_tokens) if has_text else None
    checkpoint = load_catalog().source_of(proof.digest)
    if json:
        output.print_json(
            {
                "schema": "maxwell.transformer-verification/1",
                "ok": True,
                **output.proof_json(proof, has_text=has_text),
                "checkpoint": checkpoint,
                "prompt_checked": expected is not None,
                "prompt_canonical": canonical,
                "took_ns": str(stages.took_ns["verify"]),
            }
        )
        return
    click.echo(output.statement_text(proof, has_text=has_text))
    click.echo(f"checkpoint: {checkpoint or 'unknown (not in the catalogue)'}")
    if has_text:
        output.warn_about_unknown_tokens(proof)
    if canonical is False and expected is None:
        print_warning(
            "the prompt's tokens are not the usual tokens for this text, so the model may respond "
            "to the same text differently"
        )
    if expected is None:
        print_warning("the prompt was not compared with an expected prompt")
        print_hint("check the exact prompt with --prompt")
    if settings.quiet:
        return
    if not has_text:
        print_note("showing token IDs: the proof omits the tokenizer; register the model for text")
    if expected is not None:
        print_note("the prompt matches")
    print_note(
        f"verified output of {proof.digest}: {proof.security} bits of security, "
        f"{'weights hidden, ' if proof.hiding else ''}{stages.took_ns['verify'] / 1e6:,.1f} ms"
    )


def _has_tokenizer(proof: TransformerProof) -> bool:
    if proof.tokenizer:
        return True
    from maxwell.proofs.model_store import ModelStore

    return proof.digest in ModelStore().digests()


def _check_prompt(
    proof: TransformerProof, flags: PromptFlags, expected: str, *, has_text: bool
) -> None:
    """Compares tokens, because different tokens can have the same text."""
    if not has_text:
        raise ProofError(
            "cannot check the prompt: the proof omits the tokenizer, and the model is not in the "
            "local store",
            code="MX1707",
            hint="register the model, or request a proof that includes the tokenizer",
        )
    tokens = flags.encode(expected, proof.codec, is_encoder=proof.is_embedding)
    if tuple(tokens) != proof.prompt_tokens:
        advice = (
            "pass the text without the tokens that the tokenizer adds, such as [CLS]"
            if proof.is_embedding
            else "pass the same --system or --raw as the prover"
        )
        raise ProofError(
            "the proof is for a different prompt",
            code="MX1706",
            hint=f"{advice}, or omit --prompt to see the proved prompt",
        )
