"""Tests that quality is bounded, depends only on settled usage and starts below average."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from maxwell.market.bid_multiplier import (
    QUALITY_NEW_PPM,
    QUALITY_ONE_PPM,
    QUALITY_PPM_MAX,
    QUALITY_PPM_MIN,
    WINDOW_UJ,
    CallUsage,
    Quality,
)
from maxwell.util.fixed_point import ONE

REFERENCE = 10_000


def settled(rate: int, *, joules: int = 3, reference: int = REFERENCE) -> Quality:
    """Returns the quality of an account that gained `rate` bits per joule in 50 mJ steps."""
    quality = Quality(reference)
    for step in range(1, joules * 20 + 1):
        quality.settle(bits_q32=rate * ONE * step // 20, energy_uj=50_000 * step)
    quality.update()
    return quality


def test_new_account_has_half_quality() -> None:
    quality = Quality(REFERENCE)
    assert quality.ppm == QUALITY_NEW_PPM
    quality.settle(bits_q32=0, energy_uj=0)
    assert not quality.update()
    assert quality.ppm == QUALITY_NEW_PPM


def test_quality_scales_with_square_root_of_rate() -> None:
    assert 0.95 * QUALITY_ONE_PPM < settled(REFERENCE).ppm < QUALITY_ONE_PPM
    four = settled(4 * REFERENCE).ppm
    assert 1.8 * QUALITY_ONE_PPM < four < 2 * QUALITY_ONE_PPM
    assert settled(10**7).ppm == QUALITY_PPM_MAX
    assert settled(0).ppm < QUALITY_NEW_PPM
    assert settled(-(10**6)).ppm == settled(0).ppm


def test_window_advances_with_energy_not_time() -> None:
    quality = settled(4 * REFERENCE)
    good, bits = quality.ppm, 12 * REFERENCE * ONE
    for _ in range(100):
        quality.settle(bits_q32=bits, energy_uj=3_000_000)
        assert not quality.update(), "time alone changes nothing"
    for step in range(1, 80):
        quality.settle(bits_q32=bits, energy_uj=3_000_000 + 50_000 * step)
    quality.update()
    assert quality.ppm < QUALITY_NEW_PPM < good
    assert abs(quality.ppm - settled(0, joules=4).ppm) <= 2_000


@given(
    steps=st.lists(st.tuples(st.integers(-(10**9), 10**9), st.integers(0, WINDOW_UJ)), max_size=80),
    reference=st.integers(1, 10**12),
)
def test_quality_is_bounded(steps: list[tuple[int, int]], reference: int) -> None:
    quality, bits, energy = Quality(reference), 0, 0
    for gained, used in steps:
        bits, energy = bits + gained * ONE, energy + used
        before = quality.ppm
        quality.settle(bits_q32=bits, energy_uj=energy)
        assert quality.update() == (quality.ppm != before)
        assert QUALITY_PPM_MIN <= quality.ppm <= QUALITY_PPM_MAX


@given(st.integers(0, 10**6), st.integers(1, 10**6))
def test_quality_is_monotonic_in_bits(rate: int, more: int) -> None:
    assert settled(rate, joules=1).ppm <= settled(rate + more, joules=1).ppm


def test_one_model_call_does_not_shield_later_cpu_time() -> None:
    quality, calls = Quality(REFERENCE), CallUsage(1, 10**8, 1, has_rewards=True)
    quality.settle(bits_q32=ONE, energy_uj=10**8, calls=calls)
    assert quality.is_calling
    for step in range(2, 300):
        quality.settle(bits_q32=ONE, energy_uj=step * 10**8, calls=calls)
    quality.update()
    assert (quality.is_calling, quality.ppm) == (False, QUALITY_PPM_MIN)
