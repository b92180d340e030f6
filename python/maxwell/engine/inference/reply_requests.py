"""Turns a reward's prompt file into the token sequences that its orders contain."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.engine.inference.prompt_file import Prompt, line_error, read_prompts
from maxwell.errors import ConfigError, ProofError
from maxwell.proofs.transformers.proof_memory import check_length

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from maxwell.config.reply_reward_options import ReplyOptions
    from maxwell.engine.inference.transformer_loader import RunTransformer
    from maxwell.proofs.transformers.model import TransformerModel

REPLY_PROOF_BYTES_MAX: Final = 48 << 20
"""Size limit for the proof of a reply, which must fit in one 64 MiB frame to the prover."""
WITNESS_CELLS_MAX: Final = 600_000_000
"""Limit on an order's size. A commitment also checks the size of its own proof."""


class ReplyRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A tokenized prompt and the limit on its reply."""

    prompt: Prompt
    tokens: tuple[int, ...]
    max_tokens: int

    def encode(self) -> bytes:
        """Returns the input that a claim commits to: the limit, then the tokens."""
        return pack_tokens((self.max_tokens, *self.tokens))


def pack_tokens(tokens: Sequence[int]) -> bytes:
    """Encodes tokens as little-endian 32-bit integers."""
    return struct.pack(f"<{len(tokens)}I", *tokens)


def load_requests(
    options: ReplyOptions,
    model: RunTransformer,
    base_dir: Path,
    label: str,
    warn: Callable[[str], None],
) -> list[ReplyRequest]:
    """Reads and tokenizes a reward's prompts, and checks that each reply can be proved.

    Raises:
        ConfigError: MX1757 for an encoder; MX1002 or MX1755 if the file or a prompt is invalid.
    """
    stored = model.stored
    if stored.is_encoder:
        raise ConfigError(
            f"{label}: model {model.name!r} is an encoder, and rewards for embeddings are not "
            "supported",
            code="MX1757",
            hint="use a language model, or prove an embedding with `maxwell prove`",
        )
    path, codec = base_dir / options.prompts, stored.codec
    prompts = read_prompts(path, lambda text: warn(f"{label}: {text}"))
    chats = codec.encode_chats(
        [
            prompt.messages or [{"role": "user", "content": prompt.text}]
            for prompt in prompts
            if prompt.messages or options.chat
        ]
    )
    requests: list[ReplyRequest] = []
    for prompt in prompts:
        max_tokens = prompt.max_tokens or options.max_tokens
        try:
            tokens = next(chats) if prompt.messages or options.chat else codec.encode(prompt.text)
        except ProofError as error:
            raise line_error(path, prompt.line, error.message, error.hint) from error
        try:
            _check_size(stored, tokens, max_tokens)
        except ProofError as error:
            hint = "shorten the prompt or lower max_tokens"
            raise line_error(path, prompt.line, error.message, hint) from error
        requests.append(ReplyRequest(prompt=prompt, tokens=tuple(tokens), max_tokens=max_tokens))
    return requests


def _check_size(model: TransformerModel, tokens: Sequence[int], max_tokens: int) -> None:
    model.check_prompt(tokens, max_tokens)
    positions, architecture = len(tokens) + max_tokens, model.files.header.architecture_json
    cells = check_length(architecture, positions, max_tokens)
    if cells > WITNESS_CELLS_MAX:
        raise ProofError(
            f"the proof of {positions:,} tokens would be too large to deliver: it has {cells:,} "
            f"cells, and the limit is {WITNESS_CELLS_MAX:,}"
        )
