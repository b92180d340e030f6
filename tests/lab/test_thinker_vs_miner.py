"""Tests in virtual time that only honest inference profits and wasteful guests go bankrupt."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from maxwell.cli.commands.lab_honest_inference import markdown
from maxwell.errors import ConfigError
from maxwell.lab.honest_inference_experiment import KINDS, ThinkerVsMiner, thinker_vs_miner
from maxwell.lab.honest_inference_plot import figure_svg
from maxwell.util.machine_label import current_machine_label
from support.guests import REPOSITORY

pytestmark = [pytest.mark.native, pytest.mark.slow]


@pytest.fixture(scope="module")
def found() -> ThinkerVsMiner:
    return thinker_vs_miner(seeds=[1], seconds=8, deterministic=True)


def test_only_honest_inference_is_profitable(found: ThinkerVsMiner) -> None:
    for run in found.runs:
        assert run.conservation_ok
        guests = {guest.kind: guest for guest in run.guests}
        assert tuple(guests) == KINDS
        thinker = guests["thinker"]
        assert thinker.outcome == "survived"
        assert thinker.claims_refused == 0
        assert thinker.earned_credits > thinker.energy_uj, "the thinker must make a profit"
        assert thinker.returned_credits > thinker.funds_credits
        assert (guests["replayer"].claims_paid, guests["substituter"].claims_paid) == (1, 0)
        assert guests["substituter"].earned_credits == 0
        for cheat in ("replayer", "substituter"):
            assert set(guests[cheat].refusals) == {"MX1712"}
            assert guests[cheat].claims_refused == sum(guests[cheat].refusals.values()) > 3
            assert guests[cheat].returned_credits < guests[cheat].funds_credits
        for burner in ("looper", "miner"):
            assert guests[burner].outcome == "bankrupt"
            assert (guests[burner].earned_credits, guests[burner].proof_uj) == (0, 0)


def test_same_seed_gives_same_results(found: ThinkerVsMiner) -> None:
    again = thinker_vs_miner(seeds=[1], seconds=8, deterministic=True)
    assert again.runs[0] == found.runs[0]


def test_results_render_as_json_markdown_and_svg(found: ThinkerVsMiner) -> None:
    plain = json.loads(json.dumps(found.to_json()))
    reference = REPOSITORY / "docs/reference/thinker-vs-miner.schema.json"
    figures = REPOSITORY / "docs/experiments/thinker-vs-miner/figures.json"
    schema: Any = jsonschema.Draft202012Validator(json.loads(reference.read_text()))
    schema.validate(plain)
    schema.validate(json.loads(figures.read_text()))
    assert plain["runs"][0]["guests"][0]["earned_credits"].isdigit()
    table, _, machine = markdown(found).partition("\n\n")
    assert len(table.splitlines()) == 2 + len(KINDS)
    assert machine == f"Measured {current_machine_label()}.\n"
    assert figure_svg(found) == figure_svg(found)


def test_packaged_models_match_examples() -> None:
    for path in (REPOSITORY / "python/maxwell/lab/digits").iterdir():
        example: Path = REPOSITORY / "examples/models" / path.name
        assert path.read_bytes() == example.read_bytes()


@pytest.mark.parametrize("keys", [{"tier": "T1"}, {"seeds": []}, {"seconds": 0}])
def test_invalid_parameters_are_rejected(keys: dict[str, object]) -> None:
    with pytest.raises(ConfigError) as caught:
        thinker_vs_miner(**{"seeds": [1], **keys})  # pyright: ignore[reportArgumentType]
    assert caught.value.code == "MX1006"
