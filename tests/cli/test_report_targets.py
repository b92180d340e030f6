"""`maxwell report` writes nothing onto the files of a run, whether it reads that run or another."""

from pathlib import Path

import pytest

FILES = ("batch.json", "results.csv", "score.cbor", "node/node.db", "saved/status.json")


@pytest.fixture
def run(tmp_path: Path) -> Path:
    for name in FILES:
        (tmp_path / "run" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "run" / name).write_text("paid")
    (tmp_path / "link.html").symlink_to(tmp_path / "run/results.csv")
    return tmp_path / "run"


@pytest.mark.parametrize("option", ["--html", "--share"])
@pytest.mark.parametrize("name", [*FILES, "saved/page.html", "node/logs/new", "../link.html"])
def test_file_of_a_run_is_refused(maxwell, run, option, name):
    result = maxwell("report", "--run", "other", option, str(run / name))
    assert "belongs to the run or node" in result.err
    assert {(run / name).read_text() for name in FILES} == {"paid"}


@pytest.mark.parametrize("name", ["page.html", "public", "../results.csv"])
def test_other_path_is_accepted(maxwell, run, name):
    assert "belongs to" not in maxwell("report", "--run", "other", "--html", str(run / name)).err
