"""Engines on one machine take turns at its cards."""

from contextlib import closing
from uuid import uuid4

import pytest

from maxwell.engine.core.gpu_locks import UNANSWERED_MAX, CardLocks, is_locked


@pytest.fixture
def cards():
    return (str(uuid4()), str(uuid4()))


@pytest.fixture
def engines():
    with closing(CardLocks()) as first, closing(CardLocks()) as second:
        yield first, second


def take(engine, cards, count):
    return engine.acquire(cards, [card for card in cards if not is_locked(card)], count, 0)


def test_cards_are_locked_together_or_not_at_all(engines, cards):
    first, second = engines
    assert take(first, cards[1:], 1)
    assert not second.acquire(cards, cards, 2, 0)
    assert [*map(is_locked, cards)] == [False, True]


def test_large_and_small_jobs_alternate(engines, cards):
    small, large = engines
    held = take(small, cards, 1)
    assert not take(large, cards, 2)
    assert not take(small, cards, 1)
    small.release(held)
    assert take(large, cards, 2) == cards
    assert not take(large, cards, 2)
    assert not take(small, cards, 1)
    large.release(cards)
    assert not take(large, cards, 2)
    assert take(small, cards, 1)


def test_stopped_engine_loses_its_turn(engines, cards):
    active, stopped = engines
    assert take(active, cards, 1)
    assert not take(stopped, cards, 2)
    assert any(take(active, cards, 1) for _ in range(2 * UNANSWERED_MAX))
