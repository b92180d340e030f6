"""Tests repetition detection on chunked output: repeated lines, counters, noise and floods."""

from __future__ import annotations

import random

from maxwell.market.novelty import BLOCK_BYTES, BLOCK_BYTES_MAX, Novelty


def looks(*blocks: bytes) -> list[bool | None]:
    said = Novelty()
    found: list[bool | None] = []
    for block in blocks:
        for at in range(0, len(block), 7):
            said.hear(block[at : at + 7])
        found.append(said.look())
    return found


def test_a_line_again_and_again_is_new_once() -> None:
    line = b"thinking about the question, and then about the question once more, at length\n"
    assert looks(*[line] * 5) == [True, False, False, False, False]
    assert looks(*[b"." * 100] * 2)[1] is False


def test_a_counter_and_noise_stay_new() -> None:
    draw = random.Random(1)
    assert all(looks(*[draw.randbytes(BLOCK_BYTES) for _ in range(20)]))
    lines = [b"%d of 1000 files read, %d left\n" % (n, 1_000 - n) for n in range(60)]
    assert all(looks(*[b"".join(lines[at : at + 3]) for at in range(0, 60, 3)]))


def test_little_is_not_judged_and_a_flood_in_part() -> None:
    assert looks(b"short") == [None]
    said = Novelty()
    said.hear(b"x" * (1 << 20))
    assert said.look() is False  # one repeated letter
    said.hear(random.Random(2).randbytes(10 * BLOCK_BYTES_MAX))
    assert said.look()
