"""Tests the state of `BidWeighting` in a daemon's engine, where jobs come and go."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from maxwell.config import ProcessConfig
from maxwell.config.parse import parse_fleet
from maxwell.engine.auction_engine import AuctionEngine
from maxwell.engine.core.clock import RunClock
from maxwell.engine.core.journal import Journal
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.core.worker_protocol import Output
from maxwell.engine.subsystems import bid_weighting
from maxwell.market.bid_multiplier import QUALITY_NEW_PPM, QUALITY_PPM_MAX, QUALITY_PPM_MIN
from maxwell.records.model_bill import ModelBill
from maxwell.units import PPM
from maxwell.util.clock import SYSTEM_CLOCK
from support.exit_causes import KILLED

pytestmark = pytest.mark.native


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[AuctionEngine]:
    node = {"budget": "1 J", "cells": 1, "quality_bits_per_joule": 1}
    fleet = parse_fleet({"node": node}, tmp_path, use="node")
    with ExitStack() as stack:
        clock = RunClock(SYSTEM_CLOCK)
        made = AuctionEngine(stack, fleet, Journal(None, None, None), clock=clock, processes_max=32)
        made.economy.common_account = "default"
        yield made


def add(engine: AuctionEngine, name: str, account: str = "default") -> ProcessEntry:
    engine.economy.adopt_account(account, 1)
    config = ProcessConfig(name=name, account=account, command=("true",), funds_uj=1)
    return engine.add(config, engine.prepare([config], Path("/"))[name])


def weighting(engine: AuctionEngine) -> bid_weighting.BidWeighting:
    return next(s for s in engine.subsystems if isinstance(s, bid_weighting.BidWeighting))


def use(engine: AuctionEngine, entry: ProcessEntry, *, bits: int) -> None:
    entry.inference.run_uj += 100_000_000
    entry.earnings.bits_q32 += bits << 32
    weighting(engine).on_settlement({})


def reap(engine: AuctionEngine, entry: ProcessEntry) -> None:
    engine.end(entry, KILLED, 0)
    engine.forget(entry)


def quality(engine: AuctionEngine, entry: ProcessEntry) -> object:
    return weighting(engine).spawn_fields(entry)["quality_ppm"]


def test_default_account_is_weighted_per_job(engine: AuctionEngine) -> None:
    good, bad = add(engine, "good"), add(engine, "bad")
    use(engine, good, bits=10**6)
    use(engine, bad, bits=0)
    assert (quality(engine, good), quality(engine, bad)) == (QUALITY_PPM_MAX, QUALITY_PPM_MIN)
    restarted = add(engine, "bad")
    reap(engine, bad)
    assert quality(engine, restarted) == QUALITY_PPM_MIN
    reap(engine, restarted)
    assert quality(engine, add(engine, "bad")) == QUALITY_NEW_PPM


def test_history_of_idle_accounts_is_bounded(
    engine: AuctionEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bid_weighting, "IDLE_ACCOUNTS_MAX", 2)
    for number in range(50):
        for account in ("default", f"account-{number}"):
            entry = add(engine, f"job-{number}", account)
            use(engine, entry, bits=0)
            reap(engine, entry)
    assert (len(weighting(engine)._bidders), weighting(engine)._counted) == (3, {})
    assert quality(engine, add(engine, "recent", "account-49")) == QUALITY_PPM_MIN
    assert quality(engine, add(engine, "evicted", "account-0")) == QUALITY_NEW_PPM


def call(engine: AuctionEngine, entry: ProcessEntry, *, bits: int = 0) -> None:
    """Settles a model call of 1 kJ, after which the process prints noise."""
    calls = sum(model.calls for model in entry.bill.models) + 1
    entry.bill.models = (ModelBill(provider="", model="", calls=calls, energy_uj=calls * 10**9),)
    entry.earnings.bits_q32 += bits << 32
    entry.placed = True
    weighting(engine).on_event(entry, Output(entry.pid, 1, random.Random(calls).randbytes(4_096)))
    weighting(engine).on_settlement({})
    entry.placed = False


@pytest.mark.slow
@pytest.mark.parametrize("reference", [1, 1e-4])
@pytest.mark.parametrize("jobs", [1, 8])
def test_agents_rank_by_verified_bits_between_results(
    engine: AuctionEngine, reference: float, jobs: int
) -> None:
    weighting(engine)._reference = reference
    bits = {"best": 8, "good": 2, "hopeless": 0, "noisy": 0}
    agents = {name: [add(engine, f"{name}-{n}", name) for n in range(jobs)] for name in bits}
    for entry in (*agents["best"], *agents["good"], *agents["hopeless"]):
        entry.config = replace(entry.config, rewards=("answer",))
    for step in range(1, 400):
        for name, entries in agents.items():
            for entry in entries:
                call(engine, entry, bits=0 if step % 40 else bits[name])
        best, good, hopeless, noisy = (entries[0].bid.quality_ppm for entries in agents.values())
        assert hopeless >= noisy
        if step < 40:
            assert best == good == QUALITY_NEW_PPM
        else:
            assert best > 1.3 * good > 1.3 * 1.15 * hopeless
    assert hopeless == noisy == QUALITY_PPM_MIN


def test_last_result_of_a_job_reaches_its_idle_peers(engine: AuctionEngine) -> None:
    done, waiting = add(engine, "done", "lab"), add(engine, "waiting", "lab")
    call(engine, done)
    engine.processes.rest(waiting)
    done.earnings.bits_q32 += 1 << 32
    reap(engine, done)
    weighting(engine).on_settlement({})
    assert waiting.bid.quality_ppm > 0.99 * PPM
