"""Replays vectors/auction.json through the auction code as BPF, verified and compiled by Linux."""

import pytest

from support.kernel_scheduler.guard import require_outer_guest
from support.kernel_scheduler.probe_programs import loaded_program
from support.kernel_scheduler.replay import SCENARIOS, check_scenario

require_outer_guest()


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda s: f"T=2^-{s['temperature_log2']}")
def test_bpf_arithmetic_agrees_with_vectors(scenario):
    with loaded_program("replay") as (memory, step):
        check_scenario(memory, step, scenario)
