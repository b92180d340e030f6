"""Text and JSON output for a verified or newly created transformer proof.

All text is decoded from the proved tokens. It is untrusted, so invisible characters are escaped.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli.ui.console import print_warning
from maxwell.cli.ui.proved_text import escape_invisible
from maxwell.units import format_count

if TYPE_CHECKING:
    from maxwell.proofs.transformers.proof import TransformerProof

STOP_REASONS: Final = {
    "end_token": "the model ended its reply",
    "max_tokens": "the reply reached the token limit",
}


def proof_json(proof: TransformerProof, *, has_text: bool = True) -> dict[str, object]:
    """Returns the proved statement as JSON fields. Without `has_text`, text fields are None."""
    fields: dict[str, object] = {
        "kind": "embedding" if proof.is_embedding else "reply",
        "model": proof.digest,
        "hiding": proof.hiding,
        "security": proof.security,
        "context": proof.context.hex(),
        "prompt": proof.prompt if has_text else None,
        "prompt_tokens": proof.prompt_tokens,
        "unknown_tokens": proof.codec.count_unknown(proof.prompt_tokens) if has_text else None,
    }
    if proof.is_embedding:
        return fields | {"output": proof.output, "embedding": proof.embedding.tolist()}
    return fields | {
        "reply": proof.reply if has_text else None,
        "reply_with_special_tokens": proof.reply_with_special_tokens if has_text else None,
        "reply_tokens": proof.reply_tokens,
        "stop_reason": proof.stop_reason,
        "max_tokens": proof.max_tokens,
        "decoding": "greedy",
    }


def warn_about_unknown_tokens(proof: TransformerProof) -> None:
    """Warns if the tokenizer replaced part of the prompt, which the proof then does not cover."""
    if count := proof.codec.count_unknown(proof.prompt_tokens):
        print_warning(
            f"the prompt has {format_count(count, 'unknown token')}; the proof also matches any "
            "other text that the tokenizer cannot represent there"
        )


def print_json(fields: object) -> None:
    """Prints JSON in ASCII, which also escapes C1 controls and bidirectional overrides."""
    click.echo(json.dumps(fields, separators=(",", ":")))


def embedding_text(proof: TransformerProof) -> str:
    """Formats an embedding, abbreviated if it is long."""
    import numpy as np

    return np.array2string(
        proof.embedding, precision=6, suppress_small=True, threshold=32, max_line_width=98
    )


def statement_text(proof: TransformerProof, *, has_text: bool) -> str:
    """Formats the proved statement. Without `has_text`, it shows token IDs."""
    tokens = proof.prompt_tokens
    prompt = proof.codec.decode_all(tokens) if has_text else str(list(tokens))
    lines = _block(f"prompt ({count_tokens(len(tokens))})", prompt)
    if proof.stop_reason is None:
        lines += _block(f"embedding ({len(proof.output):,} dimensions)", embedding_text(proof))
    else:
        reply = proof.reply_with_special_tokens if has_text else str(list(proof.reply_tokens))
        lines += _block(f"reply ({count_tokens(len(proof.reply_tokens))})", reply)
        lines += [
            f"stop reason: {STOP_REASONS[proof.stop_reason]}",
            f"token limit: {proof.max_tokens:,}",
            "decoding: greedy",
        ]
    if proof.context:
        lines.append(f"context: {proof.context.hex()}")
    return "\n".join(lines)


def count_tokens(count: int) -> str:
    return format_count(count, "token")


def quote_lines(text: str, prefix: str = "  | ") -> str:
    """Quotes every line, so that the text cannot imitate the fields around it."""
    return "\n".join(prefix + line for line in escape_invisible(text).split("\n"))


def _block(title: str, text: str) -> list[str]:
    return [f"{title}:", quote_lines(text)]
