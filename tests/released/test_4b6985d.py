"""A varied pilot that release 4b6985d saved can be read and shared, and is unsigned."""

import csv
import io

import pytest

pytestmark = pytest.mark.tier("ci")

RELEASE = "4b6985d"


@pytest.mark.parametrize("name", ["pilot", pytest.param("copy", marks=pytest.mark.slow)])
def test_pilot_has_the_results_that_its_release_exported(user, name):
    if name == "copy":
        user.run("report", "--run=pilot", "--share=copy", "--with-judge")
    with (user.directory / "pilot/results.csv").open(encoding="utf-8-sig", newline="") as file:
        exported = list(csv.DictReader(file))
    text = user.run("report", f"--run={name}", "--csv").removeprefix("\ufeff")
    rows = list(csv.DictReader(io.StringIO(text)))
    assert [{column: row[column] for column in exported[0]} for row in rows] == exported
    assert [row["job_output"] for row in rows] == [*("mini", "mini", "large") * 2, "", "", ""]
    assert "the score is unsigned" in user.run("audit", name)
