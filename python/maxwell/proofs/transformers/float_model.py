"""Runs a checkpoint in float32 with NumPy. Results vary by machine, so no digest may use them."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

import numpy as np
from numpy.typing import NDArray

from maxwell.proofs.quantise import gelu

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.proofs.transformers.checkpoint_config import ModelConfig
    from maxwell.proofs.transformers.checkpoint_weights import Affine, Block, CheckpointWeights
    from maxwell.proofs.transformers.manifest import Activation

Floats = NDArray[np.float32]

_HEAD_CHUNK_ROWS: Final = 4096
_ACTIVATIONS: Final[Mapping[Activation, Callable[[Floats], NDArray[np.floating]]]] = {
    "gelu": lambda x: gelu(x.astype(np.float64)),
    "gelu_tanh": lambda x: (
        0.5 * x * (1 + np.tanh(math.sqrt(2 / math.pi) * (x + 0.044715 * x * x * x)))
    ),
    "silu": lambda x: 0.5 * x * (1 + np.tanh(0.5 * x)),
    "relu": lambda x: np.maximum(x, 0),
}


def read_layer(layer: Affine) -> tuple[Floats, Floats]:
    """Returns a layer's weight, with one column per output, and its bias."""
    weight, bias = layer.read()
    return weight.T, bias.astype(np.float32)


class FloatModel:
    """Runs all positions at once. It holds one matrix at a time, unless `read` caches them."""

    def __init__(
        self,
        config: ModelConfig,
        weights: CheckpointWeights,
        read: Callable[[Affine], tuple[Floats, Floats]] = read_layer,
    ) -> None:
        self._config, self._weights, self._read = config, weights, read

    def outputs(self, tokens: Sequence[int]) -> Floats:
        """Returns the last layer's row for each token."""
        weights, post_norm = self._weights, self._config.family == "bert"
        x = np.concatenate([weights.embeddings.read(token, token + 1) for token in tokens])
        if weights.positions is not None:
            x += weights.positions.read(0, len(tokens))
        if weights.token_types is not None:
            x += weights.token_types.read(0, 1)
        for number, block in enumerate(weights.blocks):
            normed = self._norm(x, block.attention_norm)
            x = (normed if post_norm else x) + self._attend(normed, block, number)
            normed = self._norm(x, block.mlp_norm)
            activated = _ACTIVATIONS[self._config.activation](self._dense(normed, block.hidden))
            hidden = activated.astype(np.float32, copy=False)
            if block.up is not None:
                hidden *= self._dense(normed, block.up)
            x = (normed if post_norm else x) + self._dense(hidden, block.down)
        return self._norm(x, weights.final_norm)

    def top_tokens(self, tokens: Sequence[int]) -> NDArray[np.int64]:
        """Returns a decoder's greedy choice after each token."""
        outputs, head = self.outputs(tokens), self._weights.head or self._weights.embeddings
        best, chosen = np.full(len(tokens), -np.inf), np.full(len(tokens), -1, np.int64)
        for start in range(0, self._config.vocabulary, _HEAD_CHUNK_ROWS):
            logits = outputs @ head.read(start, start + _HEAD_CHUNK_ROWS).T
            largest = logits.max(axis=1)
            chosen = np.where(largest > best, start + logits.argmax(axis=1), chosen)
            best = np.maximum(best, largest)
        return chosen

    def _attend(self, x: Floats, block: Block, number: int) -> Floats:
        config, length = self._config, len(x)
        shape = (length, config.key_heads, -1, config.head_size)
        query, key, value = (
            self._dense(x, layer).reshape(shape).transpose(1, 2, 0, 3)
            for layer in (block.query, block.key, block.value)
        )
        scores = self._rotate(query) @ self._rotate(key).swapaxes(-1, -2)
        scores /= math.sqrt(config.head_size) if config.scale_scores_by_head_size else 1
        scores /= number + 1 if config.scale_scores_by_layer else 1
        if config.family != "bert":
            scores += np.triu(np.full((length, length), -np.inf, np.float32), 1)
        shares = np.exp(scores - scores.max(axis=-1, keepdims=True))
        mixed = shares @ value / shares.sum(axis=-1, keepdims=True)
        return self._dense(mixed.transpose(2, 0, 1, 3).reshape(length, -1), block.output)

    def _rotate(self, x: Floats) -> Floats:
        if not self._config.rope_frequencies:
            return x
        angles = np.outer(range(x.shape[-2]), np.array(self._config.rope_frequencies) / 2**48)
        cos, sin = np.cos(angles).astype(np.float32), np.sin(angles).astype(np.float32)
        a, b = np.split(x, 2, axis=-1)
        return np.concatenate([a * cos - b * sin, b * cos + a * sin], axis=-1, dtype=np.float32)

    def _dense(self, x: Floats, layer: Affine) -> Floats:
        weight, bias = self._read(layer)
        return x @ weight + bias

    def _norm(self, x: Floats, layer: Affine) -> Floats:
        gain, bias = self._read(layer)
        if self._config.family != "llama":
            x = x - x.mean(axis=-1, keepdims=True)
        variance = (x * x).mean(axis=-1, keepdims=True)
        return x / np.sqrt(variance + self._config.epsilon) * gain + bias
