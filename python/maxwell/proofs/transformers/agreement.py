"""Compares an imported integer model with its checkpoint on sample text."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal

import msgspec
import numpy as np

from maxwell.errors import ProofError
from maxwell.proofs.native_backend import native_errors
from maxwell.proofs.transformers.manifest import Manifest

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell._native import TransformerEngine
    from maxwell.proofs.transformers.float_model import FloatModel
    from maxwell.proofs.transformers.manifest import Architecture
    from maxwell.proofs.transformers.text_codec import TextCodec

TOP_TOKEN_MIN: Final = 0.95
COSINE_MIN: Final = 0.999

_FILE: Final = "agreement.json"
_SAMPLE_TOKENS_MAX: Final = 192
_SAMPLE_TOKENS_MIN: Final = 8
_LOGIT_CHUNK_ROWS: Final = 32
_SAMPLES: Final = (
    "The ferry left the harbour at 6:40, twenty minutes late, because a lorry had stalled on the "
    'ramp. "Will we still catch the train?" Nadia asked. Her brother looked at the timetable, '
    "shrugged, and went to find some coffee before the queue grew any longer.",
    "A kettle that draws 2,000 watts uses 120,000 joules in a minute. Most of that energy heats "
    "the water, while the rest escapes through the lid and the walls. Engineers measure the "
    "loss by comparing the rise in temperature with the reading on the meter.",
    "To count the words in a file, read it line by line and split each line at its spaces:\n\n"
    "def count(path):\n    return sum(len(line.split()) for line in open(path))\n\n"
    "An empty file gives zero. If the file does not exist, the function raises an error, which "
    "the caller should report together with the name.",
)


class Agreement(msgspec.Struct, frozen=True, kw_only=True):
    """How closely the integer model follows a float32 pass of its checkpoint."""

    metric: Literal["top_token", "cosine"]
    """The share of positions with the same greedy token, or the lowest embedding similarity."""
    value: float
    """At most 1. It is 0 if the sample overflows the model."""
    tokens: int
    low: bool

    def describe(self) -> str:
        """Returns the result as a phrase."""
        if self.metric == "cosine":
            return f"cosine similarity {self.value:.5f} to float32 on {self.tokens} sample tokens"
        return (
            f"same top token as float32 for {100 * self.value:.1f} % of {self.tokens} sample tokens"
        )

    def warning(self) -> str | None:
        if not self.low:
            return None
        expected = COSINE_MIN if self.metric == "cosine" else f"{100 * TOP_TOKEN_MIN:.0f} %"
        return (
            f"low agreement with the checkpoint (expected at least {expected}); proofs cover the "
            "integer model, so check its output before you rely on it"
        )

    def save(self, directory: Path) -> None:
        """Writes the result to a model's directory."""
        (directory / _FILE).write_bytes(msgspec.json.encode(self))

    @classmethod
    def load(cls, directory: Path) -> Agreement | None:
        """Returns a stored model's result, or None if it has no readable one."""
        with suppress(OSError, msgspec.DecodeError, UnicodeError):
            return msgspec.json.decode((directory / _FILE).read_bytes(), type=cls)
        return None


def measure_agreement(
    engine: TransformerEngine, reference: FloatModel, architecture: Architecture, codec: TextCodec
) -> Agreement:
    """Runs both models on the sample text."""
    is_encoder = architecture.is_encoder
    texts = _SAMPLES if is_encoder else ("\n\n".join(_SAMPLES),)
    limit = Manifest.parse(architecture.manifest).max_input_tokens
    limit = min(limit, _SAMPLE_TOKENS_MAX // len(texts))
    samples = [_tokenize(codec, text, architecture.vocabulary)[:limit] for text in texts]
    try:
        with native_errors(), np.errstate(all="ignore"):
            if is_encoder:
                value = min(_cosine(engine, reference, architecture, tokens) for tokens in samples)
            else:
                value = _top_token_share(engine, reference, samples[0])
    except ProofError as error:
        if error.code != "MX1749":
            raise
        value = 0.0
    return Agreement(
        metric="cosine" if is_encoder else "top_token",
        value=round(value, 6),
        tokens=sum(map(len, samples)),
        low=value < (COSINE_MIN if is_encoder else TOP_TOKEN_MIN),
    )


def _tokenize(codec: TextCodec, text: str, vocabulary: int) -> list[int]:
    """Uses the text's bytes as tokens if the tokenizer does not cover English."""
    with suppress(ProofError):
        tokens = [token for token in codec.encode(text) if token < vocabulary]
        if len(set(tokens)) >= _SAMPLE_TOKENS_MIN:
            return tokens
    return [byte % vocabulary for byte in text.encode()]


def _top_token_share(engine: TransformerEngine, reference: FloatModel, tokens: list[int]) -> float:
    session, chosen = engine.session(), list[int]()
    for start in range(0, len(tokens), _LOGIT_CHUNK_ROWS):
        chunk = tokens[start : start + _LOGIT_CHUNK_ROWS]
        logits = np.frombuffer(session.logits(chunk, len(chunk)), "<i8")
        chosen += logits.reshape(len(chunk), -1).argmax(axis=1).tolist()
    return int(np.equal(reference.top_tokens(tokens), chosen).sum()) / len(tokens)


def _cosine(
    engine: TransformerEngine, reference: FloatModel, architecture: Architecture, tokens: list[int]
) -> float:
    rows = reference.outputs(tokens).astype(np.float64)
    expected = rows[0] if architecture.output == "first" else rows.sum(axis=0)
    actual = np.array(engine.embed(tokens), np.float64)
    cosine = actual @ expected / (np.linalg.norm(actual) * np.linalg.norm(expected))
    return float(np.nan_to_num(cosine))
