"""A direct NumPy transcription of docs/reference/transformer-model.md.

It shares no code with the native engine or the importer.
"""

from __future__ import annotations

import json
import math
from pathlib import Path

import numpy as np

ACTIVATIONS = {
    "gelu": lambda x: 0.5 * x * (1 + math.erf(x / math.sqrt(2))),
    "gelu_tanh": lambda x: (
        0.5 * x * (1 + math.tanh(math.sqrt(2 / math.pi) * (x + 0.044715 * x**3)))
    ),
    "silu": lambda x: x / (1 + math.exp(min(-x, 700))),
    "relu": lambda x: max(x, 0.0),
}


def round_shift(a, shift):
    return (a + (1 << (shift - 1))) >> shift if shift > 0 else a << -shift


def fit(a, bits):
    if a.min() < -(1 << (bits - 1)) or a.max() >= 1 << (bits - 1):
        raise OverflowError(f"a value does not fit {bits} bits")
    return a


def rint(function, values):
    """Applies a real function and rounds to the nearest integer, with ties to even."""
    unique, inverse = np.unique(values, return_inverse=True)
    results = np.array([round(function(int(value))) for value in unique], np.int64)
    return results[inverse].reshape(values.shape)


def layout(a):
    """Yields each tensor's name, shape, type and largest magnitude."""
    width, table = a["width"], [a["vocabulary"], a["width"]]
    queries, keys = a["heads"] * a["head_size"], a["key_heads"] * a["head_size"]
    shapes = {
        "query": [queries, width],
        "key": [keys, width],
        "value": [keys, width],
        "output": [width, queries],
        "hidden": [a["hidden"], width],
        **({"up": [a["hidden"], width]} if a["gated"] else {}),
        "down": [width, a["hidden"]],
    }
    yield "embeddings", table, "<i2", 2**15
    if a["learned_positions"]:
        yield "positions", [a["context_length"], width], "<i8", 2**24
    for number in range(len(a["layers"])):
        for name, shape in shapes.items():
            yield f"layers.{number}.{name}.weight", shape, "<i2", 2**15
            yield f"layers.{number}.{name}.bias", shape[:1], "<i8", 2**46
            if name in ("output", "down"):
                yield (
                    f"layers.{number}.{name}.skip",
                    [width],
                    "<i8",
                    2 ** (44 if a["post_norm"] else 35),
                )
    yield "final.gain", [width], "<i8", 2**30
    yield "final.bias", [width], "<i8", 2**46
    if a["output"] == "tokens" and not a["tied"]:
        yield "head", table, "<i2", 2**15


class ReferenceModel:
    """Runs an imported model in one pass."""

    def __init__(self, directory: Path) -> None:
        self.architecture = json.loads((directory / "architecture.json").read_text())
        self.scale = float.fromhex(json.loads(self.architecture["manifest"])["output_scale"])
        self.tensors = {}
        with (directory / "weights.bin").open("rb") as file:
            for name, shape, dtype, largest in layout(self.architecture):
                tensor = np.fromfile(file, dtype, math.prod(shape)).astype(np.int64)
                assert np.abs(tensor).max() <= largest, name
                self.tensors[name] = tensor.reshape(shape)
            assert not file.read(1)

    def run(self, tokens: list[int]) -> np.ndarray:
        """Returns a decoder's logits at every position, or an encoder's pooled output."""
        a, tensors = self.architecture, self.tensors
        x = tensors["embeddings"][tokens]
        if a["learned_positions"]:
            x = fit(x + tensors["positions"][: len(tokens)], 26)
        for number, layer in enumerate(a["layers"]):
            x = self.block(x, number, layer)
        y = self.norm(x, a["final_epsilon"]) * tensors["final.gain"] + tensors["final.bias"]
        y = fit(round_shift(y, 16), 16)
        if a["output"] == "tokens":
            return fit(y @ tensors["embeddings" if a["tied"] else "head"].T, 32)
        return y.sum(axis=0) if a["output"] == "sum" else y[0]

    def block(self, x, number, layer):
        def dense(values, name, skip_input=None):
            prefix = f"layers.{number}.{name}"
            total = values @ self.tensors[f"{prefix}.weight"].T + self.tensors[f"{prefix}.bias"]
            if skip_input is not None:
                total += self.tensors[f"{prefix}.skip"] * skip_input
            return fit(round_shift(total, layer[f"{name}_shift"]), 16 if skip_input is None else 26)

        a = self.architecture
        n = self.norm(x, layer["attention_epsilon"])
        q, k, v = (self.split_heads(dense(n, name)) for name in ("query", "key", "value"))
        mixed = self.attention(self.rope(q), self.rope(k), v, layer["score_shift"])
        x = dense(mixed, "output", n if a["post_norm"] else x)
        n = self.norm(x, layer["mlp_epsilon"])
        step, function = 2.0 ** layer["activation_log_step"], ACTIVATIONS[a["activation"]]
        h = fit(rint(lambda value: function(value * step) / step, dense(n, "hidden")), 16)
        if a["gated"]:
            h = h * dense(n, "up")
        return dense(h, "down", n if a["post_norm"] else x)

    def norm(self, x, epsilon):
        width = self.architecture["width"]
        if self.architecture["centered"]:
            x = x - (x.sum(axis=1, keepdims=True) + width // 2) // width
        roots = [math.isqrt(sum(int(c) ** 2 for c in row) + epsilon) + 1 for row in x]
        rho = np.array([[(32700 << 32) // root] for root in roots])
        return fit(round_shift(x * rho, 32), 16)

    def split_heads(self, values):
        return values.reshape(len(values), -1, self.architecture["head_size"]).swapaxes(0, 1)

    def rope(self, heads):
        frequencies = self.architecture["rope_frequencies"]
        if not frequencies:
            return heads
        angles = np.outer(np.arange(heads.shape[1]), frequencies)
        cos = rint(lambda angle: 2**14 * math.cos(angle / 2**48), angles)
        sin = rint(lambda angle: 2**14 * math.sin(angle / 2**48), angles)
        i, j = np.split(heads, 2, axis=2)
        return fit(round_shift(np.concatenate([i * cos - j * sin, j * cos + i * sin], 2), 14), 16)

    def attention(self, q, k, v, shift):
        a, length = self.architecture, q.shape[1]
        key_heads = [head * a["key_heads"] // a["heads"] for head in range(a["heads"])]
        visible = np.tri(length, dtype=bool) | (a["output"] != "tokens")
        z = fit(round_shift(q @ k[key_heads].swapaxes(1, 2), shift) * visible, 27)
        gaps = (z - z.max(axis=2, keepdims=True, where=visible, initial=-(2**40))) * visible
        e = rint(lambda gap: 32767 * math.exp(gap / 1024), gaps) * visible
        mixed = round_shift((e @ v[key_heads]) * (2**44 // e.sum(axis=2, keepdims=True)), 44)
        return fit(mixed, 16).swapaxes(0, 1).reshape(length, -1)
