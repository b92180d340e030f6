"""A float32 NumPy forward pass, the baseline for the cost of transformer proofs."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from maxwell.proofs.transformers.checkpoint_config import parse_config
from maxwell.proofs.transformers.checkpoint_files import read_object
from maxwell.proofs.transformers.checkpoint_weights import map_weights
from maxwell.proofs.transformers.importer import open_checkpoint
from maxwell.proofs.transformers.safetensors_reader import find_weight_files, read_headers

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.proofs.transformers.checkpoint_weights import Affine

Floats = NDArray[np.float32]


def _load(layer: Affine) -> tuple[Floats, Floats]:
    weight, bias = layer.read()
    return np.ascontiguousarray(weight.T), bias.astype(np.float32)


class FloatDecoder:
    """Runs a GPT-2 or Llama checkpoint on all positions at once, with its weights in memory."""

    def __init__(self, source: str) -> None:
        files, problems = open_checkpoint(source), list[str]()
        config = parse_config(read_object(files, "config.json") or {}, problems)
        assert config is not None, problems
        stored = read_headers(files, find_weight_files(files, problems))
        weights = map_weights(stored, config, problems)
        assert weights is not None, problems
        self._config = config
        self._embeddings = weights.embeddings.read()
        self._positions = None if weights.positions is None else weights.positions.read()
        self._head = self._embeddings if weights.head is None else weights.head.read()
        self._final_norm = _load(weights.final_norm)
        self._blocks = [
            {name: _load(layer) for name, layer in block._asdict().items() if layer is not None}
            for block in weights.blocks
        ]

    def logits(self, tokens: Sequence[int], rows: int) -> Floats:
        """Returns the logits of the last `rows` positions."""
        config, length = self._config, len(tokens)
        x = self._embeddings[list(tokens)]
        if self._positions is not None:
            x += self._positions[:length]
        mask = np.triu(np.full((length, length), -np.inf, np.float32), 1)
        angles = np.outer(np.arange(length), np.array(config.rope_frequencies) / 2**48)
        cos, sin = np.cos(angles).astype(np.float32), np.sin(angles).astype(np.float32)

        def dense(values: Floats, layer: tuple[Floats, Floats]) -> Floats:
            return values @ layer[0] + layer[1]

        def heads(values: Floats, *, rotate: bool) -> Floats:
            values = values.reshape(length, config.key_heads, -1, config.head_size)
            values = values.transpose(1, 2, 0, 3)
            if not (rotate and config.rope_frequencies):
                return values
            a, b = np.split(values, 2, axis=-1)
            return np.concatenate([a * cos - b * sin, b * cos + a * sin], axis=-1)

        for block in self._blocks:
            n = self._norm(x, block["attention_norm"])
            q, k = (heads(dense(n, block[name]), rotate=True) for name in ("query", "key"))
            scores = q @ k.swapaxes(-1, -2) / math.sqrt(config.head_size) + mask
            e = np.exp(scores - scores.max(axis=-1, keepdims=True))
            mixed = e @ heads(dense(n, block["value"]), rotate=False) / e.sum(-1, keepdims=True)
            x += dense(mixed.transpose(2, 0, 1, 3).reshape(length, -1), block["output"])
            n = self._norm(x, block["mlp_norm"])
            h = dense(n, block["hidden"])
            if "up" in block:
                h = 0.5 * h * (1 + np.tanh(0.5 * h)) * dense(n, block["up"])
            else:
                h = 0.5 * h * (1 + np.tanh(math.sqrt(2 / math.pi) * (h + 0.044715 * h * h * h)))
            x += dense(h, block["down"])
        return self._norm(x[-rows:], self._final_norm) @ self._head.T

    def _norm(self, x: Floats, layer: tuple[Floats, Floats]) -> Floats:
        if self._config.family != "llama":
            x = x - x.mean(axis=-1, keepdims=True)
        variance = (x * x).mean(axis=-1, keepdims=True)
        return x / np.sqrt(variance + self._config.epsilon) * layer[0] + layer[1]
