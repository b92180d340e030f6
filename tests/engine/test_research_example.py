"""Tests that `examples/research.toml` ranks agents by the information they produce.

With quality weighting, the most informative agent also gets more energy.
"""

from __future__ import annotations

import tomllib
from typing import Any

import pytest

from maxwell.market.recompute_scores import recompute_bits
from support.fleets import Run, run
from support.guests import REPOSITORY

pytestmark = pytest.mark.native

EXAMPLES = REPOSITORY / "examples"


def research(**node: Any) -> Run:
    data: dict[str, Any] = tomllib.loads((EXAMPLES / "research.toml").read_text())
    keys = {**data["node"], "duration": "500 ms", **node}
    tables = {"sponsors": data["sponsor"], "rewards": data["reward"]}
    return run(data["process"], base=EXAMPLES, **tables, **keys)


@pytest.mark.slow
def test_methodical_agent_scores_most_bits(tmp_path: Any) -> None:
    found = research(out=tmp_path / "run", duration="1 s")
    bits = {process.name: process.bits_q32 for process in found.report.record.processes}
    rest = {name: count for name, count in bits.items() if name != "methodical"}
    assert bits["methodical"] > 5 * max(rest.values())
    assert bits["copier"] == 0 == found["copier"].results
    assert bits["guesser"] <= 0
    assert found["repeater"].results <= 1
    refused = {event.text("process") for event in found.events("refused_result")}
    assert refused >= {"copier", "guesser"}  # rejections are logged per process
    recomputed = recompute_bits(found.events())
    assert {name: b for name, b in bits.items() if b} == {
        name: of.bits_q32 for name, of in recomputed.items() if of.bits_q32
    }


@pytest.mark.slow
def test_quality_weighting_favours_most_informative_agent() -> None:
    plain, weighted = research(), research(quality_bits_per_joule=100)
    assert weighted["methodical"].energy_uj > plain["methodical"].energy_uj
    assert weighted["copier"].energy_uj < plain["copier"].energy_uj
