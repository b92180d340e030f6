"""Energy and idle power computed from sequences of samples."""

import random

import pytest

from maxwell.energy.gpu.card_meter import CardMeter
from maxwell.energy.gpu.readings import POLL_NS, Sample

JOULE = 1_000_000


class Card:
    def __init__(self):
        self.meter, self.now_ns, self.counter_uj = CardMeter("GPU-1"), 0, 10**14

    def run(self, watts, polls, *, counted_watts=None, **fields):
        for _ in range(polls):
            self.now_ns += POLL_NS
            self.counter_uj += int((watts if counted_watts is None else counted_watts) * 100_000)
            values = {"counter_uj": self.counter_uj, "power_mw": int(watts * 1000)} | fields
            self.meter.add(Sample(uuid="GPU-1", at_ns=self.now_ns, **values))
        return self.meter.reading


@pytest.mark.parametrize(
    "fields", [{}, {"counter_uj": None}, {"counter_uj": 5}, {"power_mw": None}]
)
def test_every_source_gives_the_same_bill(fields):
    card = Card()
    assert card.run(50, 20, **fields).idle_mw == 50_000
    card.run(250, 100, **fields)
    reading = card.run(50, 1, **fields)
    assert (reading.above_idle_uj, reading.gaps, reading.mismatch_percent) == (2_000 * JOULE, 0, 0)
    assert reading.counter_frozen == (fields == {"counter_uj": 5})


@pytest.mark.parametrize("fields", [{"counter_uj": None}, {"counter_uj": 0}, {"lost": True}])
def test_a_counter_that_returns_is_not_billed_twice(fields):
    card = Card()
    card.run(50, 10)
    card.run(250, 10)
    card.run(250, 10, **fields)
    assert card.run(250, 10).above_idle_uj == 600 * JOULE


def test_uneven_counter_updates_do_not_bill_an_idle_card():
    card = Card()
    for _ in range(100):
        card.run(50, 1, counted_watts=0)
        card.run(50, 1, counted_watts=100)
    assert card.meter.reading.above_idle_uj <= 5 * JOULE


def test_a_counter_that_disagrees_with_power_is_flagged():
    assert Card().run(100, 100, counted_watts=57).mismatch_percent == 43
    assert Card().run(100, 700, counted_watts=90).mismatch_percent == 0


def test_a_cooling_card_does_not_inflate_idle_power():
    card = Card()
    for step in range(80):
        if (idle_mw := card.run(50 + 200 * 0.9**step, 1).idle_mw) is not None:
            break
    assert 50_000 <= idle_mw < 53_000
    card.meter.resume(card.now_ns)
    assert card.run(130, 20).idle_mw == idle_mw
    assert card.run(20, 10).idle_mw == 20_000


@pytest.mark.parametrize("loaded_polls", [0, 20])
def test_a_plateau_after_a_load_is_not_idle_power(loaded_polls):
    card = Card()
    for watts, polls in ((410, loaded_polls), (150, 13)):
        assert card.run(watts, polls, power_limit_mw=420_000).idle_mw is None
    assert card.run(128, 20, power_limit_mw=420_000).idle_mw == 128_000


@pytest.mark.parametrize(("percent", "idle_mw"), [(100, 0), (0, 40_000)])
def test_high_power_without_processes_is_idle_only_on_an_unused_card(percent, idle_mw):
    reading = Card().run(40, 120, power_limit_mw=70_000, utilisation_percent=percent)
    assert (reading.idle_mw, reading.idle_shared) == (idle_mw, not idle_mw)


def test_a_frozen_counter_without_power_readings_is_flagged():
    card = Card()
    assert not card.run(50, 40, power_mw=None).counter_frozen
    assert card.run(0, 40, power_mw=None).counter_frozen


def test_foreign_load_is_not_idle_power():
    card = Card()
    reading = card.run(250, 20, pids=(1,), utilisation_percent=90)
    assert (reading.idle_mw, reading.idle_unknown) == (0, True)
    reading = card.run(60, 10, pids=(1,))
    assert (reading.idle_mw, reading.idle_unknown, reading.idle_shared) == (60_000, False, True)


def test_totals_never_decrease():
    generator, card = random.Random(1), Card()
    faults = [{}, {"lost": True}, {"power_mw": None}]
    faults += [{"counter_uj": value} for value in (None, 0, 2**64 * 1000)]
    for _ in range(500):
        before = card.meter.reading
        after = card.run(
            generator.randrange(400), generator.randrange(9), **generator.choice(faults)
        )
        used_uj = after.total_uj - before.total_uj
        assert 0 <= after.above_idle_uj - before.above_idle_uj <= used_uj < 10_000 * JOULE
