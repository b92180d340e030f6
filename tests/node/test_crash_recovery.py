"""Crashes never lose credits or pay a result twice.

A daemon is killed at random times with rewards, transfers, commands, model calls, outbound requests
and inferences in flight. One kill in five happens during recovery, and one in three simulates a
power failure. Its files must then show conserved credits, no duplicate payments and a valid audit
trail.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.node.crash_harness import CrashHarness
from support.scripted.constant_usage import ConstantUsage
from support.sizes import sized


@pytest.fixture
def provider() -> Iterator[ConstantUsage]:
    with ConstantUsage() as server:
        yield server


@pytest.mark.slow
@pytest.mark.tier("ci", cases=["few"])
@pytest.mark.parametrize(
    "kills",
    [
        pytest.param(10, id="few"),
        pytest.param(
            sized(small=100, large=500),
            id="many",
            marks=pytest.mark.timeout(sized(small=600, large=3_600)),
        ),
    ],
)
def test_crashes_never_lose_or_duplicate_credits(
    tmp_path: Path, provider: ConstantUsage, kills: int
) -> None:
    node = CrashHarness(tmp_path, provider, seed=kills)
    try:
        node.start()
        node.await_ready()
        node.load()
        node.await_activity()
        node.kill(in_recovery=False)
        for number in range(1, kills):
            node.start()
            node.kill(in_recovery=number % 5 == 0)
            if number % 3 == 0:
                node.cut_power()
        node.start()
        node.await_ready()
        node.stop()
        assert node.verify() > 0
    finally:
        node.close()
