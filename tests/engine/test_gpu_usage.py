"""Estimates during gaps, and the detection of shared cards."""

import os

import pytest
from msgspec.structs import replace

from maxwell.energy.gpu.readings import Reading
from maxwell.engine.subsystems.gpu_billing import UNKNOWN_PID_READINGS, CardUsage

J, S = 10**6, 10**9
START = Reading(uuid="GPU-a", above_idle_uj=70 * J, idle_mw=50_000, power_mw=150_000)
NO_PID = 1 << 30


@pytest.mark.parametrize(("gap", "joules"), [("lost", 3_000), ("hung", 3_000 + 2_500)])
def test_gap_is_estimated_and_not_billed_again_on_recovery(gap, joules):
    usage = CardUsage(START, 300_000)
    failed = replace(START, gap=gap, last_gap=gap, gaps=1)
    usage.update(failed, None, 40 * S)
    assert usage.energy_uj == usage.estimated_uj == joules * J
    usage.update(replace(failed, gap=None, at_ns=41 * S, above_idle_uj=6_070 * J), None, 41 * S)
    assert (usage.energy_uj, usage.estimated_uj, usage.gaps) == (6_000 * J, 0, 1)
    assert gap in next(usage.warnings())


def test_limits_assume_full_power_while_a_card_is_silent():
    usage = CardUsage(START, 300_000)
    usage.update(START, None, 0)
    silent = [usage.unbilled_max_uj(ns, is_frozen=False) for ns in (S // 5, 2 * S, 900 * S)]
    assert silent == [0, 400 * J, 650 * J]
    assert usage.unbilled_max_uj(2 * S, is_frozen=True) == 160 * J
    usage.update(replace(START, gap="lost"), None, 10 * S)
    assert usage.energy_uj + usage.unbilled_max_uj(10 * S, is_frozen=False) == 2_400 * J
    assert (usage.is_gone(10 * S), usage.is_gone(31 * S)) == (False, True)


def test_only_foreign_processes_make_a_card_shared():
    def is_shared(pid, readings):
        usage = CardUsage(START, 300_000)
        for at_ns in range(1, readings + 1):
            usage.update(replace(START, at_ns=at_ns, pids=(pid,)), os.getppid(), at_ns)
        return usage.is_shared

    assert not is_shared(os.getpid(), UNKNOWN_PID_READINGS)
    assert not is_shared(NO_PID, 1)
    assert is_shared(NO_PID, UNKNOWN_PID_READINGS)
    assert is_shared(1, UNKNOWN_PID_READINGS)
