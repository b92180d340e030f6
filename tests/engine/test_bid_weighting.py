"""Tests the state of `BidWeighting` in a daemon's engine, where jobs come and go."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from maxwell.config import ProcessConfig
from maxwell.config.parse import parse_fleet
from maxwell.engine.auction_engine import AuctionEngine
from maxwell.engine.core.clock import RunClock
from maxwell.engine.core.journal import Journal
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.subsystems import bid_weighting
from maxwell.market.bid_multiplier import QUALITY_NEW_PPM, QUALITY_PPM_MAX, QUALITY_PPM_MIN
from maxwell.util.clock import SYSTEM_CLOCK
from support.exit_causes import KILLED

pytestmark = pytest.mark.native


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[AuctionEngine]:
    node = {"budget": "1 J", "cells": 1, "quality_bits_per_joule": 1}
    fleet = parse_fleet({"node": node}, tmp_path, use="node")
    with ExitStack() as stack:
        clock = RunClock(SYSTEM_CLOCK)
        made = AuctionEngine(stack, fleet, Journal(None, None, None), clock=clock, processes_max=8)
        made.economy.common_account = "default"
        yield made


def add(engine: AuctionEngine, name: str, account: str = "default") -> ProcessEntry:
    engine.economy.adopt_account(account, 1)
    config = ProcessConfig(name=name, account=account, command=("true",), funds_uj=1)
    return engine.add(config, engine.prepare([config], Path("/"))[name])


def weighting(engine: AuctionEngine) -> bid_weighting.BidWeighting:
    return next(s for s in engine.subsystems if isinstance(s, bid_weighting.BidWeighting))


def use(engine: AuctionEngine, entry: ProcessEntry, *, bits: int) -> None:
    entry.inference_uj += 100_000_000
    entry.bits_q32 += bits << 32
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
