"""Trains a small character-level language model, and prints its loss in bits per character.

This is an ordinary training script: it knows nothing about Maxwell.
"""

import argparse
from pydoc_data.topics import topics

import numpy as np

SYMBOLS, CONTEXT, BATCH = 32, 3, 64

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--lr", type=float, required=True)
parser.add_argument("--width", type=int, required=True)
parser.add_argument("--epochs", type=int, default=60)
args = parser.parse_args()

# The training text is Python's language reference, which ships with the interpreter.
corpus = " ".join(" ".join(topics.values()).lower().split()).encode("ascii", "ignore")
text = np.frombuffer(corpus, np.uint8) % SYMBOLS
split, one_hot = len(text) * 9 // 10, np.eye(SYMBOLS)
rng = np.random.default_rng(0)
first = rng.standard_normal((SYMBOLS * CONTEXT, args.width)) / CONTEXT
second = np.zeros((args.width, SYMBOLS))
validation = rng.integers(split, len(text), 2_000)


def predict(positions: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    inputs = one_hot[text[positions[:, None] - np.arange(1, CONTEXT + 1)]].reshape(
        len(positions), -1
    )
    hidden = np.maximum(inputs @ first, 0)
    logits = hidden @ second
    odds = np.exp(logits - logits.max(axis=1, keepdims=True))
    return inputs, hidden, odds / odds.sum(axis=1, keepdims=True)


with np.errstate(all="ignore"):
    for epoch in range(1, args.epochs + 1):
        for _ in range(500):
            batch = rng.integers(CONTEXT, split, BATCH)
            inputs, hidden, probabilities = predict(batch)
            error = args.lr * (probabilities - one_hot[text[batch]]) / BATCH
            first -= inputs.T @ (error @ second.T * (hidden > 0))
            second -= hidden.T @ error
        correct = predict(validation)[2][np.arange(len(validation)), text[validation]]
        print(f"epoch {epoch} val_bits={-np.log2(correct).mean():.4f}")
