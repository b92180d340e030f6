"""`maxwell prove --prompt`: proves a language model's reply or an encoder's embedding."""

from __future__ import annotations

import itertools
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.commands.model import print_proofs_left
from maxwell.cli.commands.model_transformer import import_progress
from maxwell.cli.options.prompt_flags import reject_options
from maxwell.cli.ui import transformer_proof_output as output
from maxwell.cli.ui.console import print_note
from maxwell.cli.ui.proved_text import escape_invisible
from maxwell.cli.ui.step_progress import Stages
from maxwell.energy.cgroup_limits import group_limits
from maxwell.errors import ProofError
from maxwell.proofs.transformers.model import TransformerModel
from maxwell.units import format_bytes, format_duration

if TYPE_CHECKING:
    from maxwell.cli.options.output_flags import Settings
    from maxwell.cli.options.prompt_flags import PromptFlags
    from maxwell.proofs.transformers.proof import TransformerProof

MAX_TOKENS_DEFAULT: Final = 64


def prove_transformer(
    settings: Settings,
    reference: str,
    flags: PromptFlags,
    *,
    out: Path | None,
    zk: bool,
    security: int | None,
    context: bytes,
    json: bool,
) -> int:
    """Runs the command. All checks precede loading the weights."""
    text = flags.read()
    assert text is not None, "BUG: the caller checks for a prompt"
    _check_writable(out or Path("reply.proof"))
    stages = Stages(settings)
    with stages.stage("open", f"opening {reference}") as show_step:
        progress = import_progress(settings, show_step)
        model = TransformerModel.resolve(reference, hiding=zk, security=security, progress=progress)
    if model.is_encoder:
        reject_options(flags.decoder_options, "an encoder, which computes an embedding")
    tokens = flags.encode(text, model.codec, is_encoder=model.is_encoder)
    room = max(1, model.manifest.max_input_tokens - len(tokens))
    max_tokens = 0 if model.is_encoder else flags.max_tokens or min(MAX_TOKENS_DEFAULT, room)
    model.check_prompt(tokens, max_tokens)
    model.check_provable(len(tokens), max_tokens, memory_bytes=group_limits().memory_bytes)
    with stages.stage("load", f"loading {format_bytes(model.weight_bytes)} of weights"):
        model.load(prover=True)
    proof = _prove(stages, model, tokens, max_tokens, context)
    path = out or _unused_path("embedding" if model.is_encoder else "reply")
    proof.save(path)
    if json:
        output.print_json(
            {
                "schema": "maxwell.transformer-proof/1",
                **output.proof_json(proof),
                "file": str(path),
                "proof_bytes": len(proof.proof),
                "proofs_left": model.proofs_left,
                "took_ns": {name: str(ns) for name, ns in stages.took_ns.items()},
            }
        )
        return 0
    if model.is_encoder:
        click.echo(output.embedding_text(proof))
    else:
        click.echo(escape_invisible(proof.reply_with_special_tokens))
    output.warn_about_unknown_tokens(proof)
    if not settings.quiet:
        print_note(
            f"wrote {path}: {len(proof.proof):,}-byte proof, {proof.security} bits of security, "
            f"{format_duration(stages.took_ns['prove'])}"
        )
        if proof.stop_reason == "max_tokens":
            print_note(f"the reply reached the limit of {output.count_tokens(max_tokens)}")
        print_note(f"model {proof.digest}")
        print_proofs_left(model.proofs_left)
    return 0


def _prove(
    stages: Stages, model: TransformerModel, tokens: list[int], max_tokens: int, context: bytes
) -> TransformerProof:
    if model.is_encoder:
        with stages.stage("prove", f"proving the embedding of {output.count_tokens(len(tokens))}"):
            return model.prove_embedding(tokens, context=context)
    with stages.stage("generate", f"generating up to {output.count_tokens(max_tokens)}"):
        reply = list(model.generate(tokens, max_tokens=max_tokens))
    with stages.stage("prove", f"proving {len(tokens):,} + {len(reply):,} tokens"):
        return model.prove_reply(tokens, max_tokens=max_tokens, context=context, reply=reply)


def _check_writable(path: Path) -> None:
    """Fails early if the proof could not be saved.

    Proving takes seconds. With hidden weights it also spends an opening, which is one of the
    limited number of uses for which their commitment keeps them secret.
    """
    exists = os.access(path, os.F_OK)
    target = path if exists else path.parent
    if os.access(target, os.W_OK) and target.is_dir() != exists:
        return
    reason = "not a writable file" if exists else f"{target} is not a writable directory"
    raise ProofError(f"failed to write {path}: {reason}", hint="choose another path with -o")


def _unused_path(stem: str) -> Path:
    """Returns `STEM.proof` or `STEM-N.proof`, so that an earlier proof is not overwritten."""
    names = (f"{stem}.proof" if n == 1 else f"{stem}-{n}.proof" for n in itertools.count(1))
    return Path(next(name for name in names if not os.path.lexists(name)))
