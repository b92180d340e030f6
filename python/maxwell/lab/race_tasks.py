"""The training programs of `maxwell lab race`. No constant of the race policy was tuned on them.

Usage: `python -I race_tasks.py TASK SEED STEPS`. The seed draws the hyperparameters. The script
imports nothing from Maxwell, so that its start-up cost is that of any NumPy program.
"""

from __future__ import annotations

import math
import random
import resource
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from numpy.typing import NDArray

    Array = NDArray[np.float32]


class Network:
    """A fully connected ReLU network, trained with Adam."""

    def __init__(self, widths: Sequence[int], rate: float, decay: float, seed: int) -> None:
        rng = np.random.default_rng(seed)
        self._weights: list[Array] = [
            (rng.standard_normal((a + 1, b)) / math.sqrt(a)).astype(np.float32)
            for a, b in pairwise(widths)
        ]
        self._moments = [(np.zeros_like(w), np.zeros_like(w)) for w in self._weights]
        self._rate, self._decay = rate, decay
        self._inputs: list[Array] = []

    def forward(self, x: Array) -> Array:
        self._inputs = []
        for depth, weights in enumerate(self._weights):
            x = np.maximum(x, 0) if depth else x
            self._inputs.append(x)
            x = x @ weights[1:] + weights[0]
        return x

    def backward(self, error: Array) -> None:
        """Takes one step, given the gradient of the loss for the latest outputs."""
        layers = zip(self._weights, self._inputs, self._moments, strict=True)
        for weights, x, (mean, square) in reversed(list(layers)):
            gradient = np.vstack([error.sum(axis=0), x.T @ error]) + self._decay * weights
            error = (error @ weights[1:].T) * (x > 0)
            mean += 0.1 * (gradient - mean)
            square += 0.01 * (gradient * gradient - square)
            weights -= self._rate * mean / (np.sqrt(square) + 1e-6)


def _network(rng: random.Random, inputs: int, outputs: int) -> Network:
    hidden = [rng.choice((16, 32, 64, 128))] * rng.choice((1, 2))
    rate, decay = 10 ** rng.uniform(-4.5, -1), 10 ** rng.uniform(-6, -2)
    return Network([inputs, *hidden, outputs], rate, decay, rng.getrandbits(32))


def text(rng: random.Random) -> Iterator[float]:
    """Predicts the next character of Python's language reference; yields bits per character."""
    from pydoc_data.topics import topics

    corpus = " ".join(" ".join(topics.values()).lower().split()).encode("ascii", "ignore")
    symbols = np.frombuffer(corpus, np.uint8) % 32
    context, batch = rng.choice((2, 3, 4, 6)), rng.choice((16, 32, 64, 128))
    network, one_hot = _network(rng, 32 * context, 32), np.eye(32, dtype=np.float32)
    draw = np.random.default_rng(0)
    split = len(symbols) * 9 // 10
    held_out = draw.integers(split, len(symbols), 2_000)

    def predict(at: NDArray[np.int64]) -> Array:
        window = symbols[at[:, None] - np.arange(1, context + 1)]
        logits = network.forward(one_hot[window].reshape(len(at), -1))
        odds = np.exp(logits - logits.max(axis=1, keepdims=True))
        return odds / odds.sum(axis=1, keepdims=True)

    yield math.nan
    while True:
        for _ in range(200):
            at = draw.integers(context, split, batch)
            network.backward(((predict(at) - one_hot[symbols[at]]) / batch).astype(np.float32))
        chosen = predict(held_out)[np.arange(len(held_out)), symbols[held_out]]
        yield float(-np.log2(chosen + 1e-9).mean())


def regression(rng: random.Random) -> Iterator[float]:
    """Fits Friedman's first benchmark function, with noise; yields the mean squared error."""
    draw = np.random.default_rng(0)
    x = draw.random((4_000, 10), np.float32)
    a, b, c, d, e = x.T[:5]
    exact = 10 * np.sin(np.pi * a * b) + 20 * (c - 0.5) ** 2 + 10 * d + 5 * e
    y = ((exact + draw.standard_normal(len(x)) - 14) / 5).astype(np.float32)[:, None]
    x -= 0.5
    batch, network = rng.choice((16, 32, 64, 128)), _network(rng, 10, 1)
    yield math.nan
    while True:
        for _ in range(300):
            at = draw.integers(0, 3_000, batch)
            network.backward((network.forward(x[at]) - y[at]) / batch)
        yield float(25 * ((network.forward(x[3_000:]) - y[3_000:]) ** 2).mean())


def routing(rng: random.Random) -> Iterator[float]:
    """Shortens a tour of 300 cities by simulated annealing; yields the tour's length."""
    places = random.Random(0)  # noqa: S311 - a fixed problem instance
    tour = [complex(places.random(), places.random()) for _ in range(300)]
    temperature, cooling = 10 ** rng.uniform(-2.5, 0), rng.uniform(0.75, 0.99)
    moves, span = rng.choice((15_000, 30_000, 60_000)), rng.choice((20, 60, 150, 298))
    yield math.nan
    while True:
        for _ in range(moves):
            i = int(rng.random() * 298)
            j = min(299, i + 2 + int(rng.random() * span))
            p, q, r, s = tour[i - 1], tour[i], tour[j - 1], tour[j]
            longer = abs(p - r) + abs(q - s) - abs(p - q) - abs(r - s)  # If q to r is reversed.
            if longer < -temperature * math.log(1 - rng.random()):
                tour[i:j] = tour[i:j][::-1]
        temperature *= cooling
        yield sum(abs(p - q) for p, q in pairwise([*tour, tour[0]]))


TASKS: Final[dict[str, Callable[[random.Random], Iterator[float]]]] = {
    "text": text,
    "regression": regression,
    "routing": routing,
}
"""Each task yields once when its start-up is complete, and then the loss after every step."""


def main() -> None:
    task, seed, steps = sys.argv[1:]
    losses = TASKS[task](random.Random(f"{task} {seed}"))  # noqa: S311 - hyperparameters
    with np.errstate(all="ignore"):
        for step, loss in zip(range(int(steps) + 1), losses, strict=False):
            pages = int(Path("/proc/self/statm").read_text("ascii").split()[1])
            line = f"{time.process_time_ns()} {pages * resource.getpagesize()}"
            sys.stdout.write(f"{line} loss={loss:.6f}\n" if step else f"{line}\n")


if __name__ == "__main__":
    main()
