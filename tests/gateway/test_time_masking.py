"""The shortcut for results without times changes no fingerprint."""

import random

from maxwell.gateway.worker.loops import fingerprints

PIECES = ("1", "17", "2026", "1700000000", "\u0663", ":", "-", ".", " ", "T", "ms", "s", "ec", "\n")


def test_shortcut_masks_what_the_pattern_finds():
    draw = random.Random(0)
    for _ in range(20_000):
        text = "".join(draw.choices(PIECES, k=draw.randint(1, 8)))
        assert fingerprints._mask_times(text) == fingerprints._TIME.sub("#", text), text
