"""The run directory prevents path escapes, preserves user files and limits output."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.errors import ConfigError
from maxwell.records.output_file_writer import OPEN_FILES_MAX, OutputFiles
from maxwell.records.run_directory import (
    RunDirectory,
    file_name,
    latest_run_directory,
    next_run_directory,
)
from support.descriptors import descriptors_in


@given(name=st.text(min_size=1, max_size=40))
def test_file_name_cannot_escape_directory(name: str) -> None:
    safe = file_name(name)
    assert safe == Path(safe).name
    assert safe not in {"", ".", ".."}
    assert safe.isascii()


@given(first=st.text(max_size=12), second=st.text(max_size=12))
def test_distinct_names_map_to_distinct_files(first: str, second: str) -> None:
    assert (file_name(first) == file_name(second)) == (first == second)


def test_directory_creation_failure_raises_config_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="failed to write run directory"):
        RunDirectory(tmp_path / "file" / "run").create()


def test_a_read_only_file_system_is_a_config_error() -> None:
    """Even root cannot create directories in `/proc`."""
    with pytest.raises(ConfigError, match="failed to write run directory /proc/maxwell-run"):
        RunDirectory(Path("/proc/maxwell-run")).create()


def test_runs_are_numbered_and_the_newest_is_found(tmp_path: Path) -> None:
    for number in (1, 2):
        directory = next_run_directory(tmp_path, "fleet")
        assert directory.path.name == f"fleet-{number}"
        directory.create()
        directory.report.write_text("{}")
        os.utime(directory.report, (number, number))
    assert latest_run_directory(tmp_path).path.name == "fleet-2"


def test_concurrent_runs_get_distinct_directories(tmp_path: Path) -> None:
    """Eight threads request ten directories each, and all are distinct."""

    def allocate(number: int) -> RunDirectory:
        del number
        return next_run_directory(tmp_path / "runs", "demo")

    with ThreadPoolExecutor(8) as pool:
        directories = list(pool.map(allocate, range(80)))
    names = [directory.path.name for directory in directories]
    assert sorted(names) == sorted({f"demo-{number}" for number in range(1, 81)})
    assert all(directory.path.is_dir() for directory in directories)


def test_directory_locked_by_another_run_is_rejected(tmp_path: Path) -> None:
    """A second process is rejected only while the first holds the directory."""
    code = (
        "import sys\nfrom pathlib import Path\nfrom maxwell.records.run_directory import "
        "RunDirectory\n"
        "from maxwell.errors import ConfigError\n"
        "try:\n    RunDirectory(Path(sys.argv[1])).create()\n"
        "except ConfigError as error:\n    print(error.code, error)\n"
        "else:\n    print('free')\n"
    )

    def other() -> str:
        command = [sys.executable, "-c", code, str(tmp_path / "run")]
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, check=True
        ).stdout.strip()

    ours = RunDirectory(tmp_path / "run")
    ours.create()
    (ours.output / "a.stdout").write_text("ours")
    assert other() == f"MX1018 another run is writing to {tmp_path / 'run'}"
    assert (ours.output / "a.stdout").read_text() == "ours"
    (ours.output / "a.stdout").unlink()
    ours.release()
    assert other() == "free"


def test_run_directory_name_is_sanitized(tmp_path: Path) -> None:
    assert next_run_directory(tmp_path, "my fleet").path.name == "my-fleet-1"
    assert next_run_directory(tmp_path, "../x").path.parent == tmp_path


def test_earlier_run_timestamp_is_report_mtime(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path / "run")
    assert directory.earlier_run_ns() is None
    directory.create()
    assert directory.earlier_run_ns() is None
    directory.report.write_text("{}")
    os.utime(directory.report, ns=(5_000_000_000, 5_000_000_000))
    assert directory.earlier_run_ns() == 5_000_000_000


def test_missing_run_error_has_hint(tmp_path: Path) -> None:
    for parent in (tmp_path, tmp_path / "absent"):
        with pytest.raises(ConfigError, match="no runs found in ") as error:
            latest_run_directory(parent)
        assert "--run DIR" in (error.value.hint or "")


def create_run_directory(path: Path) -> RunDirectory:
    directory = RunDirectory(path)
    directory.create()
    return directory


def test_each_stream_has_its_own_file(tmp_path: Path) -> None:
    directory = create_run_directory(tmp_path / "run")
    outputs = OutputFiles(directory)
    outputs.write("a", "stdout", b"one\n")
    outputs.write("a", "stderr", b"two\n")
    outputs.write("a", "stdout", b"three\n")
    outputs.close()
    assert directory.output_file("a", "stdout").read_bytes() == b"one\nthree\n"
    assert directory.output_file("a", "stderr").read_bytes() == b"two\n"
    assert outputs.warnings() == ()


@given(chunks=st.lists(st.binary(max_size=30), max_size=12), limit=st.integers(1, 100))
def test_output_is_capped_and_dropped_bytes_are_counted(
    tmp_path_factory: pytest.TempPathFactory, chunks: list[bytes], limit: int
) -> None:
    directory = create_run_directory(tmp_path_factory.mktemp("bounded"))
    outputs = OutputFiles(directory, stream_bytes_max=limit)
    for chunk in chunks:
        outputs.write("a", "stdout", chunk)
    outputs.close()
    output = b"".join(chunks)
    path = directory.output_file("a", "stdout")
    stored = path.read_bytes() if path.exists() else b""
    lost = max(len(output) - limit, 0)
    assert stored.startswith(output[-limit:])
    assert outputs.lost() == ({("a", "stdout"): lost} if lost else {})
    assert stored[len(output[-limit:]) :] == (
        f"\n[maxwell: {lost:,} bytes lost]\n".encode() if lost else b""
    )


def test_bytes_that_the_cell_dropped_are_counted_too(tmp_path: Path) -> None:
    outputs = OutputFiles(create_run_directory(tmp_path / "run"))
    outputs.write("a", "stdout", b"x", 1_000)
    outputs.close()
    assert outputs.warnings() == ("1000 B of guests' output were dropped: a",)


def test_full_disk_drops_output_without_raising(tmp_path: Path) -> None:
    """The output file is a symlink to `/dev/full`, so every write fails with ENOSPC."""
    directory = create_run_directory(tmp_path / "run")
    directory.output_file("a", "stdout").symlink_to("/dev/full")
    outputs = OutputFiles(directory)
    outputs.write("a", "stdout", b"12345")
    outputs.close()
    assert outputs.lost() == {("a", "stdout"): 5}


def test_open_file_count_is_bounded(tmp_path: Path) -> None:
    directory = create_run_directory(tmp_path / "run")
    outputs = OutputFiles(directory)
    before = descriptors_in(tmp_path)
    for round_number in range(2):
        for index in range(3 * OPEN_FILES_MAX):
            outputs.write(f"p{index}", "stdout", f"{round_number}\n".encode())
    assert before < descriptors_in(tmp_path) <= before + OPEN_FILES_MAX
    outputs.close()
    assert descriptors_in(tmp_path) == before
    assert directory.output_file("p0", "stdout").read_bytes() == b"0\n1\n"
