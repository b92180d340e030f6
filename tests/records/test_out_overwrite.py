"""`--out` keeps an earlier run in any state, and never touches a user's files."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from maxwell.cli.lab_result_files import save_files
from maxwell.errors import ConfigError
from maxwell.records.generated_file_detection import check_files
from maxwell.records.run_directory import RunDirectory
from maxwell.views.report import Report
from support.views.synthetic_run import write_run

FIRST_EVENT = b'{"event":"run_started","t_ns":"0","schema":"maxwell.events/1","fleet":["a b"]}\n'


def killed_at_startup(directory: Path) -> None:
    (directory / "output").mkdir()
    (directory / "events.jsonl").touch()
    (directory / "receipts.cbor").touch()


def killed_mid_run(directory: Path) -> None:
    killed_at_startup(directory)
    (directory / "events.jsonl").write_bytes(FIRST_EVENT + b'{"event":"adm')
    (directory / "output/a%20b.stdout").write_text("half a li")
    (directory / ".report.json.123").write_text("{")
    (directory / ".maxwell-123-0a1b2c3d").write_text("{")


def killed_during_first_event(directory: Path) -> None:
    killed_at_startup(directory)
    (directory / "events.jsonl").write_bytes(FIRST_EVENT[:-9])


@cache
def finished_run() -> dict[str, bytes]:
    """Returns the files of a finished run, cached to render the chart only once."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        Report(write_run(directory, seconds=2), run_dir=directory).save(directory)
        return {path.name: path.read_bytes() for path in directory.iterdir()}


def finished(directory: Path) -> None:
    directory.mkdir(exist_ok=True)
    (directory / "output").mkdir()
    for name, content in finished_run().items():
        (directory / name).write_bytes(content)


RUNS = [killed_at_startup, killed_mid_run, killed_during_first_event, finished]


def snapshot(directory: Path) -> dict[str, bytes | str | None]:
    return {
        str(path.relative_to(directory)): str(path.readlink())
        if path.is_symlink()
        else (path.read_bytes() if path.is_file() else None)
        for path in sorted(directory.rglob("*"))
    }


@pytest.mark.parametrize("make", RUNS)
def test_an_earlier_run_is_moved_when_the_new_one_begins(
    tmp_path: Path, make: Callable[[Path], None]
) -> None:
    make(tmp_path)
    before = snapshot(tmp_path)
    directory = RunDirectory(tmp_path)
    directory.claim()
    directory.remove_unused()
    assert snapshot(tmp_path) == before
    directory.clear()
    assert {path.name for path in tmp_path.iterdir()} <= {"events.jsonl", "output", "earlier-1"}
    assert (directory.events.read_bytes(), list(directory.output.iterdir())) == (b"", [])
    assert contents(snapshot(tmp_path / "earlier-1")) == contents(before)


def contents(files: dict[str, bytes | str | None]) -> dict[str, bytes | str]:
    return {name: content for name, content in files.items() if content}


@pytest.mark.parametrize("moved", range(3))
def test_each_run_is_kept_whole_although_a_move_was_interrupted(tmp_path: Path, moved: int) -> None:
    for number in (1, 2):
        for name, content in finished_run().items():
            (tmp_path / name).write_bytes(content)
        for name in sorted(finished_run().keys() - {"events.jsonl"})[:moved]:
            (tmp_path / f"earlier-{number}").mkdir(exist_ok=True)
            (tmp_path / name).rename(tmp_path / f"earlier-{number}" / name)
        with RunDirectory(tmp_path) as directory:
            directory.clear()
    assert snapshot(tmp_path / "earlier-1") == snapshot(tmp_path / "earlier-2") == finished_run()


def test_experiment_keeps_its_earlier_results(tmp_path: Path) -> None:
    first, second = (b'{"schema": "maxwell.lab.x/1", "seed": %d}' % seed for seed in (1, 2))
    for figures in (first, second):
        save_files(tmp_path, {"figures.json": figures})
    assert contents(snapshot(tmp_path)) == {"figures.json": second, "earlier-1/figures.json": first}


def put(name: str, text: str) -> Callable[[Path], None]:
    def make(directory: Path) -> None:
        path = directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)

    return make


def link(name: str, target: str) -> Callable[[Path], None]:
    def make(directory: Path) -> None:
        (directory / name).unlink(missing_ok=True)
        (directory / name).symlink_to(target)

    return make


USER_FILES = {
    "a text in output": (put("output/thesis.txt", "precious"), "output/thesis.txt"),
    "an empty file in output": (put("output/todo", ""), "output/todo"),
    "output of an unknown process": (
        put("output/thesis.stdout", "precious"),
        "output/thesis.stdout",
    ),
    "a note": (put("notes.txt", "precious"), "notes.txt"),
    "a hidden file": (put(".env", "KEY=1"), ".env"),
    "another report": (put("report.json", '{"tests": 3}'), "report.json"),
    "another Maxwell schema": (put("report.json", '{"schema": "maxwell.heat/1"}'), "report.json"),
    "a list": (put("report.json", "[1, 2]"), "report.json"),
    "other events": (put("events.jsonl", '{"event":"login","t_ns":"0"}\n'), "events.jsonl"),
    "a log": (put("events.jsonl", "12:00 started\n"), "events.jsonl"),
    "another picture": (put("prices.svg", "<svg/>"), "prices.svg"),
    "another table": (put("processes.csv", "name,outcome\na,b\n"), "processes.csv"),
    "another format": (put("receipts.cbor", "\x01\x02"), "receipts.cbor"),
    "a link": (link("prices.svg", "/dev/null"), "prices.svg"),
    "a link in output": (link("output/a b.stdout", "/dev/null"), "output/a b.stdout"),
}


@pytest.mark.parametrize("run", [None, *RUNS])
@pytest.mark.parametrize("case", USER_FILES)
def test_user_file_is_reported_and_preserved(
    tmp_path: Path, run: Callable[[Path], None] | None, case: str
) -> None:
    (tmp_path / "output").mkdir()
    if run is not None:
        (tmp_path / "output").rmdir()
        run(tmp_path)
    make, name = USER_FILES[case]
    make(tmp_path)
    before = snapshot(tmp_path)
    with pytest.raises(ConfigError, match="run directory: ") as error:
        RunDirectory(tmp_path).create()
    assert error.value.code == "MX1020"
    assert repr(name) in error.value.message
    assert "move these files" in (error.value.hint or "")
    assert snapshot(tmp_path) == before


def test_symlinked_output_directory_is_not_followed(tmp_path: Path) -> None:
    outside, directory = tmp_path / "outside", tmp_path / "run"
    put("a.stdout", "precious")(outside)
    directory.mkdir()
    (directory / "output").symlink_to(outside)
    with pytest.raises(ConfigError, match="'output'"):
        RunDirectory(directory).create()
    assert (outside / "a.stdout").read_text() == "precious"


def test_files_from_different_runs_are_rejected(tmp_path: Path) -> None:
    finished(tmp_path)
    (tmp_path / "events.jsonl").write_bytes(FIRST_EVENT)
    with pytest.raises(ConfigError, match=r"from a different run than events.jsonl"):
        RunDirectory(tmp_path).create()


def test_file_added_after_claim_prevents_clearing(tmp_path: Path) -> None:
    finished(tmp_path)
    directory = RunDirectory(tmp_path)
    directory.claim()
    (tmp_path / "thesis.txt").write_text("precious")
    before = snapshot(tmp_path)
    with pytest.raises(
        ConfigError, match=r"unexpected files in run directory: .* contains 'thesis.txt'"
    ):
        directory.clear()
    assert snapshot(tmp_path) == before


def test_existing_directory_survives_rejected_run(tmp_path: Path) -> None:
    for existed in (True, False):
        path = tmp_path / str(existed)
        if existed:
            path.mkdir()
        directory = RunDirectory(path)
        directory.claim()
        directory.release()
        directory.remove_unused()
        assert path.exists() == existed


def test_save_does_not_overwrite_unrelated_report(tmp_path: Path) -> None:
    finished(tmp_path / "run")
    report = Report.load(tmp_path / "run")
    put("report.json", '{"tests": 3}')(tmp_path)
    with pytest.raises(ConfigError, match=r"failed to save the report: .*'report.json'"):
        report.save(tmp_path)
    assert (tmp_path / "report.json").read_text() == '{"tests": 3}'
    report.save(tmp_path / "run")


def test_experiment_results_do_not_overwrite_user_files(tmp_path: Path) -> None:
    names = ("figures.json", "table.md", "ratio.svg")
    docs = Path(__file__).resolve().parents[2] / "docs/experiments/scientist-vs-leech"
    check_files(docs, names, what="results")
    check_files(tmp_path, names, what="results")
    page = (docs.parents[1] / "experiments.md").read_text()
    (tmp_path / "table.md").write_text(page.split("scientist-vs-leech/table.md -->\n\n")[1])
    check_files(tmp_path, names, what="results")
    for name in names:
        (tmp_path / name).write_text("mine")
    with pytest.raises(ConfigError, match=r"'figures.json'.*'table.md'.*'ratio.svg'"):
        check_files(tmp_path, names, what="results")
    os.truncate(tmp_path / "table.md", 0)
    with pytest.raises(ConfigError, match=r"'figures.json' \([a-z ]*\), 'ratio.svg'"):
        check_files(tmp_path, names, what="results")


def test_race_is_kept_with_the_records_of_its_node(tmp_path: Path) -> None:
    race = Path(__file__).parents[1] / "released/aac8372/race"
    shutil.copytree(race, tmp_path, dirs_exist_ok=True)
    RunDirectory(tmp_path).clear(has_events=False)
    for file in filter(Path.is_file, race.rglob("*")):
        assert (tmp_path / "earlier-1" / file.relative_to(race)).read_bytes() == file.read_bytes()
