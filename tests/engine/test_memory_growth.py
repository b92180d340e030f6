"""Tests that a guest can allocate all the memory it can pay for, even with costly slices.

A guest allocates until it is refused. Its remaining balance is then compared with the one second of
rent that it must keep in reserve.
"""

import pytest

from support.fleets import process, run

pytestmark = pytest.mark.native

RENT_PER_MIB = 400


def test_memory_growth_fails_only_when_balance_is_exhausted(tmp_path):
    result = run(
        [process("hog", "samples:hog.wasm", args=["4095"], funds="2 J")],
        out=tmp_path / "run",
        deterministic=False,
        core_power="8 W",
        duration="40 s",
    )
    events = result.events()
    held = next((n for n, event in enumerate(events) if event.name == "output"), len(events))
    after = next((event for event in events[held:] if event.name == "sample"), None)
    assert result.outcomes == {"hog": "bankrupt"}
    if after is None or not after.fields["processes"]:
        return  # it spent its entire balance on memory
    ((_, _, _, _, balance_credits, _),) = after.fields["processes"]
    runway_credits = RENT_PER_MIB * (result["hog"].memory_bytes_max >> 20)
    # The allocating slice also reserves half the purse, or the cost of touching 16 MiB.
    assert int(balance_credits) <= 2 * runway_credits + 300_000
