"""Tests repetition detection on chunked output: repeated lines, counters, noise and floods."""

from __future__ import annotations

import random

from maxwell.market.repeated_output import BLOCK_BYTES, BLOCK_BYTES_MAX, NoveltyDetector


def evaluate_blocks(*blocks: bytes) -> list[bool | None]:
    detector = NoveltyDetector()
    found: list[bool | None] = []
    for block in blocks:
        for at in range(0, len(block), 7):
            detector.feed(block[at : at + 7])
        found.append(detector.evaluate())
    return found


def test_repeated_line_is_novel_once() -> None:
    line = b"thinking about the question, and then about the question once more, at length\n"
    assert evaluate_blocks(*[line] * 5) == [True, False, False, False, False]
    assert evaluate_blocks(*[b"." * 100] * 2)[1] is False


def test_counters_and_noise_stay_novel() -> None:
    rng = random.Random(1)
    assert all(evaluate_blocks(*[rng.randbytes(BLOCK_BYTES) for _ in range(20)]))
    lines = [b"%d of 1000 files read, %d left\n" % (n, 1_000 - n) for n in range(60)]
    assert all(evaluate_blocks(*[b"".join(lines[at : at + 3]) for at in range(0, 60, 3)]))


def test_short_output_is_skipped_and_long_output_is_truncated() -> None:
    assert evaluate_blocks(b"short") == [None]
    detector = NoveltyDetector()
    detector.feed(b"x" * (1 << 20))
    assert detector.evaluate() is False  # one repeated letter
    detector.feed(random.Random(2).randbytes(10 * BLOCK_BYTES_MAX))
    assert detector.evaluate()
