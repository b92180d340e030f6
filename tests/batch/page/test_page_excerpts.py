"""A report's texts fit their budget, and say exactly what they leave out."""

import random

import pytest

from maxwell.batch.page.excerpts import Excerpts
from maxwell.views.pages.assembly import script_json

ALPHABETS = ("ab", "<", '\x1b"\n', "é😀x")


@pytest.mark.parametrize("seed", range(8))
def test_texts_fit_and_only_the_longest_lose_their_middle(seed):
    generator = random.Random(seed)
    texts = [
        "".join(
            generator.choices(generator.choice(ALPHABETS), k=int(10 ** generator.uniform(0, 4)))
        )
        for _ in range(40)
    ]
    excerpts = Excerpts(40_000)
    kept = [excerpts.keep(text) for text in texts]
    encoded = [one if isinstance(one, str) else one.encoded() for one in kept]

    assert 20_000 < sum(len(script_json(one).encode()) for one in encoded) <= 40_000
    whole = [text for text, one in zip(texts, encoded, strict=True) if one == text]
    shortened = [(text, one) for text, one in zip(texts, encoded, strict=True) if one != text]
    assert excerpts.shortened_count == len(shortened) > 0
    for text, (start, omitted, end) in shortened:
        assert text == start + text[len(start) : len(start) + omitted] + end
        assert len(text) > max(map(len, whole))


def test_lone_surrogate_is_spelled_out():
    assert Excerpts(100).keep("a\ud800") == "a\\ud800"
