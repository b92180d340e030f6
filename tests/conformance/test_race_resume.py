"""`maxwell race --resume` repeats no finished trial, wherever the race runs."""

import csv

import pytest

from support.conformance.deployment import output_of
from support.conformance.races import RACE_MODES, race

__all__ = ["race"]


@pytest.mark.tier("ci", cases=["node"])
@pytest.mark.parametrize("mode_name", RACE_MODES)
def test_resume_extends_a_race(race, mode_name, tmp_path):
    command = ("--", "sh", "-c", "echo loss={n}; sleep 0.3; echo loss=9{n}")
    _, first = race("--budget", "100J", "--vary", "n=2,3", *command)
    done, second = race("--resume", "--budget", "200J", "--vary", "n=1,2,3", *command)
    assert (done.code, second["ending"]) == (0, "finished"), done.err
    added, *kept = second["trials"]
    assert kept == first["trials"]
    assert added["name"] == kept[0]["name"].removesuffix("1") + "3"
    assert (added["value"], added["last_value"]) == (1, 91)
    assert 0 < added["rent_uj"] < added["energy_uj"]
    assert second["energy_uj"] == first["energy_uj"] + added["energy_uj"]
    out = tmp_path / "out"
    assert output_of("logs", kept[0]["name"], "--run", out).split() == ["loss=2", "loss=92"]
    curves = csv.DictReader((out / "curves.csv").read_text("utf-8-sig").splitlines())
    assert sorted(float(row["value"]) for row in curves) == [1, 2, 3, 91, 92, 93]
    if mode_name == "command":
        assert "records-2" in output_of("audit", out)
