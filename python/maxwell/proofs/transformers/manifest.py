"""Typed views of an imported transformer's `architecture.json`.

`docs/reference/transformer-model.md` defines the architecture. Its `manifest` field holds the
settings that turn text into tokens and integers into real numbers. The model's digest covers it.
"""

from __future__ import annotations

import json
import math
import sys
from typing import Annotated, Final, Literal, Self

import msgspec

from maxwell.errors import ProofError
from maxwell.proofs.transformers.limits import CONTEXT_LENGTH_MAX

ARCHITECTURE_FILE: Final = "architecture.json"
WEIGHTS_FILE: Final = "weights.bin"
TOKENIZER_FILE: Final = "tokenizer.json"
CHAT_TEMPLATE_FILE: Final = "chat_template.jinja"

Family = Literal["bert", "gpt2", "llama"]
Output = Literal["tokens", "sum", "first"]  # A decoder's reply, or how an encoder pools its rows.
Activation = Literal["gelu", "gelu_tanh", "silu", "relu"]
_Sha256 = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]


def _canonical_json(value: msgspec.Struct) -> str:
    """Encodes a record as compact ASCII JSON with sorted keys."""
    text = json.dumps(msgspec.to_builtins(value), sort_keys=True, separators=(",", ":"))
    return text.replace("\x7f", "\\u007f")


class Manifest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings that the digest covers but the arithmetic ignores.

    It contains no name or path, so the same checkpoint has the same digest wherever it is read.
    `crates/verifier/src/manifest.rs` must accept the same manifests.
    """

    family: Family
    tokenizer_sha256: _Sha256
    """SHA-256 of the imported `tokenizer.json`, in which padding and truncation are disabled."""
    chat_template_sha256: _Sha256 | None
    """SHA-256 of `chat_template.jinja`, or None if the model has no template."""
    special_tokens: dict[str, str]
    """Variables for the chat template, such as `bos_token` and `eos_token`."""
    output_scale: str
    """Real units per integer logit or output, as a hexadecimal float; see `scale`."""
    normalize: bool
    """Whether embeddings are scaled to unit length."""
    max_input_tokens: Annotated[int, msgspec.Meta(ge=1, le=CONTEXT_LENGTH_MAX)]
    """The longest input, including special tokens. It never exceeds the context length."""

    def __post_init__(self) -> None:
        try:
            scale = self.scale
        except ValueError, OverflowError:
            scale = math.nan
        if not sys.float_info.min <= scale < math.inf:
            raise ValueError("`output_scale` must be a positive hexadecimal float")

    @property
    def scale(self) -> float:
        """`output_scale` as a number. A `sum` output must also be divided by the token count."""
        return float.fromhex(self.output_scale)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parses a manifest.

        Raises:
            ProofError: MX1703 if it is malformed or not in canonical form.
        """
        try:
            manifest = msgspec.json.decode(text, type=cls)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise _invalid("manifest", error) from error
        if manifest.encode() != text or manifest.scale.hex() != manifest.output_scale:
            raise _invalid("manifest", "it is not in canonical form")
        return manifest

    def encode(self) -> str:
        """Returns the canonical JSON, which is printable ASCII."""
        return _canonical_json(self)


class Layer(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The public constants of one block. A `shift` divides an operation's sums by 2^shift."""

    attention_epsilon: int
    mlp_epsilon: int
    query_shift: int
    key_shift: int
    value_shift: int
    score_shift: int
    output_shift: int
    hidden_shift: int
    up_shift: int
    down_shift: int
    activation_log_step: int


class Architecture(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A transformer's shape and constants. The native module checks the limits."""

    output: Output
    vocabulary: int
    context_length: int
    width: int
    heads: int
    key_heads: int
    head_size: int
    hidden: int
    centered: bool  # LayerNorm instead of RMSNorm.
    post_norm: bool  # The skip connection starts after the norm, as in BERT.
    gated: bool  # The MLP multiplies its activation by an `up` projection.
    tied: bool  # A decoder's head reuses the embeddings.
    learned_positions: bool
    activation: Activation
    rope_frequencies: tuple[int, ...]
    end_tokens: tuple[int, ...]
    layers: tuple[Layer, ...]
    final_epsilon: int
    manifest: str
    """The encoded `Manifest`."""

    @property
    def is_encoder(self) -> bool:
        """Whether the model returns an embedding instead of generating tokens."""
        return self.output != "tokens"

    @classmethod
    def parse(cls, text: str | bytes) -> Self:
        """Parses `architecture.json`.

        Raises:
            ProofError: MX1703 if it is malformed.
        """
        try:
            return msgspec.json.decode(text, type=cls)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise _invalid("architecture", error) from error

    def encode(self) -> str:
        return _canonical_json(self)


def _invalid(part: str, reason: object) -> ProofError:
    return ProofError(
        f"the model's {part} is invalid: {str(reason)[:200]!r}",
        code="MX1703",
        hint="register the model again with `maxwell model register`",
    )


class ModelSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The shape and size of a checkpoint or a registered model."""

    family: Family
    output: Output
    layers: int
    width: int
    heads: int
    key_heads: int
    hidden: int
    vocabulary: int
    context_length: int
    provable_length: int | None = None
    """The most tokens that a proof covers, including a decoder's reply of one token."""
    provable_reply_length: int | None = None
    """The longest provable reply to a prompt of one token; None for an encoder."""
    parameters: int
    """Number of values in the imported weight file."""
    weight_bytes: int
    """Size of the imported weight file."""
    has_chat_template: bool
    notes: tuple[str, ...] = ()
    """Differences between the imported model and the checkpoint."""
