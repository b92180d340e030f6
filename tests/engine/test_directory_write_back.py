"""Tests that deterministic runs write guest file changes back without losing data.

Guests perform scripted file operations on a copy of a host directory. Concurrent changes by the
user are made from the `on_view` callback.
"""

from __future__ import annotations

import os
import shutil
import socket
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from maxwell.engine.drivers.wasm.dir_copies import DirectoryCopies
from maxwell.records.status_snapshot import NodeView
from maxwell.util.file_trees.write_back.report import RENAMED
from support.engine.file_size_limit import file_size_limit
from support.file_guest import file_guest
from support.fleets import Run, process, run
from support.guests import write
from support.program import maxwell

pytestmark = pytest.mark.native


@pytest.fixture
def shared(tmp_path: Path) -> Path:
    """A host directory with files, a subdirectory and a symlink."""
    directory = tmp_path / "shared"
    (directory / "sub").mkdir(parents=True)
    for name in ("same", "changed", "moved", "removed", "sub/inner"):
        (directory / name).write_text(f"old {name}")
    (directory / "link").symlink_to("same")
    return directory


def guest(directory: Path, name: str, *steps: tuple[str, ...], **keys: object) -> dict[str, object]:
    module = write(directory, name, file_guest(*steps))
    return process(name, module, dirs={"/d": "shared"}, **{"funds": "100 mJ", **keys})


def once(action: Callable[[], object]) -> Callable[[NodeView], None]:
    """Returns an `on_view` callback that runs `action` once, in the first epoch."""
    todo = [action]

    def on_view(view: NodeView) -> None:
        del view
        if todo:
            todo.pop()()

    return on_view


def contents(directory: Path) -> dict[str, str]:
    return {
        str(path.relative_to(directory)): f"-> {path.readlink()}"
        if path.is_symlink()
        else path.read_text()
        for path in directory.rglob("*")
        if path.is_symlink() or path.is_file()
    }


def warnings(result: Run) -> str:
    return "\n".join(result.report.warnings)


def test_all_guest_changes_are_written_back(tmp_path: Path, shared: Path) -> None:
    (shared / "changed").chmod(0o640)
    os.link(shared / "changed", tmp_path / "other name")
    before = {name: (shared / name).stat() for name in ("same", "changed")}
    steps = [
        ("write", "changed", "new"), ("append", "log", "one\n"), ("append", "log", "two\n"),
        ("mkdir", "made"), ("write", "made/file", "made"), ("symlink", "made/file", "to-made"),
        ("rename", "moved", "made/moved"), ("unlink", "removed"),
        ("unlink", "link"), ("mkdir", "link"), ("write", "link/file", "no link now"),
        ("unlink", "sub/inner"), ("rmdir", "sub"), ("write", "sub", "no folder now"),
    ]  # fmt: skip
    result = run([guest(tmp_path, "w", *steps)], base=tmp_path)
    assert result.report.processes["w"].exit_code == 0
    assert contents(shared) == {
        "same": "old same",
        "changed": "new",
        "log": "one\ntwo\n",
        "made/file": "made",
        "made/moved": "old moved",
        "to-made": "-> made/file",
        "link/file": "no link now",
        "sub": "no folder now",
    }
    assert warnings(result) == ""
    assert (tmp_path / "other name").read_text() == "new"
    for name, old in before.items():
        now = (shared / name).stat()
        assert (now.st_ino, now.st_mode, now.st_uid) == (old.st_ino, old.st_mode, old.st_uid)
    assert (shared / "same").stat().st_ctime_ns == before["same"].st_ctime_ns


@pytest.mark.parametrize(
    ("last", "keys", "outcome"),
    [
        ("spin", {"funds": "20 mJ"}, "bankrupt"),
        ("trap", {}, "trapped"),
        ("spin", {"funds": "5 J", "deadline": "200 ms"}, "deadline"),
    ],
)
def test_changes_are_written_back_for_every_outcome(
    tmp_path: Path, shared: Path, last: str, keys: dict[str, object], outcome: str
) -> None:
    result = run([guest(tmp_path, "w", ("write", "f", "text"), (last,), **keys)], base=tmp_path)
    assert result.report.processes["w"].outcome == outcome
    assert (shared / "f").read_text() == "text"


def test_changes_are_written_back_when_observer_raises(tmp_path: Path, shared: Path) -> None:
    def fail() -> None:
        raise RuntimeError("the observer's own fault")

    steps = [("write", "f", "text"), ("sleep", "900")]
    with pytest.raises(RuntimeError, match="own fault"):
        run([guest(tmp_path, "w", *steps)], base=tmp_path, on_view=once(fail))
    assert (shared / "f").read_text() == "text"


def test_read_only_directory_is_unchanged(tmp_path: Path, shared: Path) -> None:
    before = contents(shared)
    table = guest(tmp_path, "w", ("write", "f", "text"))
    result = run([{**table, "dirs": {"/d": "shared:ro"}}], base=tmp_path)
    assert result.report.processes["w"].exit_code == 69  # EROFS
    assert contents(shared) == before


def test_later_guest_sees_files_of_exited_guest(tmp_path: Path, shared: Path) -> None:
    first = guest(tmp_path, "first", ("append", "log", "first\n"))
    second = guest(tmp_path, "second", ("append", "log", "second\n"), start_after="300 ms")
    result = run([second, first], base=tmp_path)
    assert (shared / "log").read_text() == "first\nsecond\n"
    assert warnings(result) == ""


def test_conflicting_writes_keep_both_versions(tmp_path: Path, shared: Path) -> None:
    """Changes are written back in exit order; identical contents do not conflict."""
    tables = [
        guest(tmp_path, "late", ("write", "f", "late"), ("write", "g", "=="), ("sleep", "500")),
        guest(
            tmp_path, "soon", ("write", "f", "soon"), ("write", "g", "=="), ("unlink", "removed")
        ),
        guest(tmp_path, "last", ("write", "removed", "used"), ("sleep", "700")),
    ]
    for number in (1, 2):
        (shared / "removed").write_text("old")
        result = run(tables, base=tmp_path)
        assert (shared / "f").read_text() == "soon"
        assert (shared / "f.late").read_text() == "late"
        assert (shared / "g").read_text() == "=="
        assert not (shared / "removed").exists()
        assert (shared / "removed.last").read_text() == "used"
        assert f"last: shared: {RENAMED} (deleted by 'soon'): 'removed.last" in warnings(result)
        assert f"late: shared: {RENAMED} (also changed by 'soon'): 'f.late" in warnings(result)
        assert (shared / "f.late-2").exists() == (number == 2)


def test_concurrent_user_changes_are_preserved(tmp_path: Path, shared: Path) -> None:
    steps = [
        ("write", "changed", "guest's"), ("write", "new", "guest's"), ("unlink", "removed"),
        ("write", "sub/inner", "guest's"), ("sleep", "500"),
    ]  # fmt: skip

    def work() -> None:
        for name in ("changed", "new", "removed", "mine"):
            (shared / name).write_text("the user's")
        (shared / "same").unlink()

    result = run([guest(tmp_path, "w", *steps)], base=tmp_path, on_view=once(work))
    assert contents(shared) == {
        "changed": "the user's",
        "changed.w": "guest's",
        "new": "the user's",
        "new.w": "guest's",
        "removed": "the user's",
        "mine": "the user's",
        "moved": "old moved",
        "link": "-> same",
        "sub/inner": "guest's",
    }
    assert warnings(result).splitlines() == [
        f"w: shared: {RENAMED} (also changed locally or by another job): 'changed.w', 'new.w'",
        "w: shared: not deleted (also changed locally or by another job): 'removed'",
    ]


def test_write_back_does_not_follow_symlinks(
    tmp_path: Path, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user replaces a directory with a symlink while a guest writes inside it."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "inner").write_text("precious")

    def work() -> None:
        (shared / "sub/inner").unlink()
        (shared / "sub").rmdir()
        (shared / "sub").symlink_to(outside)

    steps = [("write", "sub/new", "guest's"), ("unlink", "sub/inner"), ("sleep", "500")]
    result = run([guest(tmp_path, "w", *steps)], base=tmp_path, on_view=once(work))
    assert contents(outside) == {"inner": "precious"}
    assert "'sub.w'" in warnings(result)
    assert (shared / "sub.w/new").read_text() == "guest's"


def test_inaccessible_directory_loses_no_changes(
    tmp_path: Path, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user replaces a directory with a symlink loop during the run."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def work() -> None:
        shutil.rmtree(shared / "sub")
        (shared / "sub").symlink_to("sub")

    steps = [("write", "sub/new", "guest's"), ("unlink", "sub/inner"), ("write", "last", "too"),
             ("sleep", "500")]  # fmt: skip
    result = run([guest(tmp_path, "w", *steps)], base=tmp_path, on_view=once(work))
    assert (shared / "last").read_text() == "too"
    assert "'sub.w'" in warnings(result)
    assert (shared / "sub.w/new").read_text() == "guest's"


def test_special_files_are_skipped_with_warning(tmp_path: Path, shared: Path) -> None:
    os.mkfifo(shared / "pipe")
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(shared / "socket"))
        result = run([guest(tmp_path, "w", ("write", "f", "text"))], base=tmp_path)
    assert "not copied to the job (FIFO, socket or device): 'pipe', 'socket'" in warnings(result)
    assert (shared / "f").read_text() == "text"
    assert (shared / "pipe").is_fifo()
    assert (shared / "socket").is_socket()


def test_a_full_disk_leaves_both_versions(tmp_path: Path, shared: Path) -> None:
    os.link(shared / "changed", tmp_path / "other name")
    logged: list[str] = []
    work_dir = tmp_path / "place"
    work_dir.mkdir()
    directories = DirectoryCopies(work_dir, tmp_path, logged.append)
    copy = directories.copy_of("w", shared)
    for name in ("same", "changed", "new"):
        (copy / name).write_text("x" * 10_000)
    (copy / "small").write_text("fits")
    (copy / "moved").unlink()
    with file_size_limit(5_000):
        directories.write_back("w")
    assert contents(shared) == {
        "same": "old same", "changed": "old changed", "removed": "old removed",
        "sub/inner": "old sub/inner", "link": "-> same", "small": "fits",
    }  # fmt: skip
    assert len(logged) == 2
    assert logged[0] == "w: shared: not written back (File too large): 'changed', 'new', 'same'"
    recovery_dir = Path(logged[1].rsplit(" ", 1)[1])
    assert contents(recovery_dir) == dict.fromkeys(("same", "changed", "new"), "x" * 10_000)


def test_copy_fails_when_disk_is_full(tmp_path: Path, shared: Path) -> None:
    with (
        pytest.raises(Exception, match=r"failed to create a private copy of .*File too large"),
        file_size_limit(5),
    ):
        DirectoryCopies(tmp_path, tmp_path, print).copy_of("w", shared)


def test_cli_write_back_is_reproducible(tmp_path: Path, shared: Path) -> None:
    """Two runs on identical directories leave identical directories."""
    write(tmp_path, "w", file_guest(("append", "log", "line\n"), ("rename", "moved", "there")))
    found: list[dict[str, str]] = []
    for name in ("a", "b"):
        shutil.copytree(shared, tmp_path / name, symlinks=True)
        result = maxwell("run", "w.wasm", "--deterministic", "--dir", f"{name}:/d", cwd=tmp_path)
        assert result.code == 0, result.err
        found.append(contents(tmp_path / name))
    assert found[0] == found[1]
    assert found[0]["log"] == "line\n"
    assert found[0]["there"] == "old moved"


def test_copy_preserves_sparse_files(tmp_path: Path) -> None:
    """Copies a 4 TiB sparse file, such as a disk image, without allocating its holes."""
    directory, size = tmp_path / "images", 1 << 42
    directory.mkdir()
    with (directory / "disk").open("wb") as file:
        file.write(b"begin")
        file.seek(size // 2)
        file.write(b"middle")
        file.truncate(size)
    with (directory / "empty").open("wb") as file:
        file.truncate(size)
    copy = DirectoryCopies(tmp_path / "place", tmp_path, print).copy_of("w", directory)
    for name, blocks_max in (("disk", 64), ("empty", 0)):
        status = (copy / name).stat()
        assert status.st_size == size
        assert status.st_blocks <= blocks_max
    with (copy / "disk").open("rb") as file:
        assert file.read(6) == b"begin\0"
        file.seek(size // 2)
        assert file.read(7) == b"middle\0"


@pytest.mark.parametrize("names", [1, 2])
def test_write_back_preserves_sparse_files(tmp_path: Path, names: int) -> None:
    """A hard-linked file is rewritten in place, so old data in its new holes is cleared."""
    directory, size = tmp_path / "images", 1 << 28
    directory.mkdir()
    with (directory / "disk").open("wb") as file:
        file.write(b"begin")
        file.seek(1 << 26)
        file.write(b"middle")
        file.truncate(size // 2)
    if names == 2:
        os.link(directory / "disk", directory / "twice")
    copies = DirectoryCopies(tmp_path / "place", tmp_path, print)
    copy = copies.copy_of("w", directory)
    (copy / "disk").unlink()
    with (copy / "disk").open("wb") as file:
        file.seek(1 << 20)
        file.write(b"later")
        file.truncate(size)
    copies.write_back("w")
    status = (directory / "disk").stat()
    assert (status.st_size, status.st_nlink) == (size, names)
    assert status.st_blocks <= 64
    with (directory / "disk").open("rb") as file:
        assert file.read(6) == bytes(6)
        file.seek(1 << 20)
        assert file.read(6) == b"later\0"
        file.seek(1 << 26)
        assert file.read(6) == bytes(6)


def test_copy_can_be_interrupted(tmp_path: Path) -> None:
    directory = tmp_path / "large"
    directory.mkdir()
    (directory / "file").write_bytes(bytes(3 << 20))
    checks: list[int] = []

    def is_cancelled() -> bool:
        checks.append(1)
        return len(checks) == 2

    directories = DirectoryCopies(tmp_path / "place", tmp_path, print, is_cancelled=is_cancelled)
    with pytest.raises(KeyboardInterrupt):
        directories.copy_of("w", directory)
    assert len(checks) == 2
