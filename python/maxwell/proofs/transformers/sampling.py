"""Samples tokens at a temperature. Sampled replies cannot be proved."""

from __future__ import annotations

import math

import numpy as np

from maxwell.errors import ProofError


class Sampler:
    """Draws tokens from integer logits with temperature and nucleus (top-p) sampling.

    Args:
        scale: Real units per integer logit.
        temperature: A positive temperature.
        top_p: Sample only from the most likely tokens whose probabilities add up to this.
        seed: Seed for reproducible sampling, or None.
    """

    def __init__(self, scale: float, temperature: float, top_p: float, seed: int | None) -> None:
        if not 0 < temperature < math.inf or not 0 <= top_p <= 1:
            raise ProofError(
                f"invalid temperature {temperature} or top_p {top_p}",
                code="MX1746",
                hint="use a temperature of at least 0 and a top_p from 0 to 1",
            )
        # The cap keeps the product with a 33-bit difference of logits finite.
        self._factor = min(scale / temperature, 1e200)
        self._top_p = top_p
        self._random = np.random.default_rng(None if seed is None else seed % 2**64)

    def sample(self, logits: bytes) -> int:
        """Draws a token from one row of little-endian int64 logits."""
        row = np.frombuffer(logits, "<i8")
        weights = np.exp((row - row.max()) * self._factor)
        order = np.argsort(-row, kind="stable") if self._top_p < 1 else np.arange(len(row))
        totals = np.cumsum(weights[order])
        last = min(int(np.count_nonzero(totals < self._top_p * totals[-1])), len(row) - 1)
        index = int(np.count_nonzero(totals <= self._random.random() * totals[last]))
        return int(order[min(index, last)])
