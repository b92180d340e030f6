"""Tests that deterministic runs write guest file changes back without losing data.

Guests perform scripted file operations on a copy of a host directory. Concurrent changes by the
user are made from the `on_view` callback.
"""

from __future__ import annotations

import os
import resource
import shutil
import socket
import tempfile
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path

import pytest

from maxwell.engine.drivers.wasm.dir_copies import DirectoryCopies
from maxwell.records.view import NodeView
from support.file_guest import file_guest
from support.fleets import Run, process, run
from support.guests import write
from support.program import maxwell

pytestmark = pytest.mark.native


@pytest.fixture
def shared(tmp_path: Path) -> Path:
    """A host directory with files, a subdirectory and a symlink."""
    folder = tmp_path / "shared"
    (folder / "sub").mkdir(parents=True)
    for name in ("same", "changed", "moved", "removed", "sub/inner"):
        (folder / name).write_text(f"old {name}")
    (folder / "link").symlink_to("same")
    return folder


def guest(folder: Path, name: str, *steps: tuple[str, ...], **keys: object) -> dict[str, object]:
    module = write(folder, name, file_guest(*steps))
    return process(name, module, dirs={"/d": "shared"}, **{"funds": "100 mJ", **keys})


def once(action: Callable[[], object]) -> Callable[[NodeView], None]:
    """Returns an `on_view` callback that runs `action` once, in the first epoch."""
    todo = [action]

    def on_view(view: NodeView) -> None:
        del view
        if todo:
            todo.pop()()

    return on_view


def contents(folder: Path) -> dict[str, str]:
    return {
        str(path.relative_to(folder)): f"-> {path.readlink()}"
        if path.is_symlink()
        else path.read_text()
        for path in folder.rglob("*")
        if path.is_symlink() or path.is_file()
    }


def warnings(done: Run) -> str:
    return "\n".join(done.report.warnings)


def test_all_that_a_guest_did_reaches_the_folder(tmp_path: Path, shared: Path) -> None:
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
    done = run([guest(tmp_path, "w", *steps)], base=tmp_path)
    assert done.report.processes["w"].exit_code == 0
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
    assert warnings(done) == ""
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
def test_however_it_ends(
    tmp_path: Path, shared: Path, last: str, keys: dict[str, object], outcome: str
) -> None:
    done = run([guest(tmp_path, "w", ("write", "f", "text"), (last,), **keys)], base=tmp_path)
    assert done.report.processes["w"].outcome == outcome
    assert (shared / "f").read_text() == "text"


def test_an_observer_that_fails_costs_no_file(tmp_path: Path, shared: Path) -> None:
    def fail() -> None:
        raise RuntimeError("the observer's own fault")

    steps = [("write", "f", "text"), ("sleep", "900")]
    with pytest.raises(RuntimeError, match="own fault"):
        run([guest(tmp_path, "w", *steps)], base=tmp_path, on_view=once(fail))
    assert (shared / "f").read_text() == "text"


def test_a_read_only_folder_is_not_touched(tmp_path: Path, shared: Path) -> None:
    before = contents(shared)
    table = guest(tmp_path, "w", ("write", "f", "text"))
    done = run([{**table, "dirs": {"/d": "shared:ro"}}], base=tmp_path)
    assert done.report.processes["w"].exit_code == 69  # EROFS
    assert contents(shared) == before


def test_who_starts_after_another_ended_finds_its_files(tmp_path: Path, shared: Path) -> None:
    first = guest(tmp_path, "first", ("append", "log", "first\n"))
    second = guest(tmp_path, "second", ("append", "log", "second\n"), start_after="300 ms")
    done = run([second, first], base=tmp_path)
    assert (shared / "log").read_text() == "first\nsecond\n"
    assert warnings(done) == ""


def test_two_that_write_one_file_both_keep_their_text(tmp_path: Path, shared: Path) -> None:
    """Changes are written back in exit order; identical contents do not conflict."""
    tables = [
        guest(tmp_path, "late", ("write", "f", "late"), ("write", "g", "=="), ("sleep", "500")),
        guest(
            tmp_path, "soon", ("write", "f", "soon"), ("write", "g", "=="), ("unlink", "removed")
        ),
        guest(tmp_path, "last", ("write", "removed", "used"), ("sleep", "700")),
    ]
    for number in (1, 2):
        done = run(tables, base=tmp_path)
        assert (shared / "f").read_text() == "soon"
        assert (shared / "f.late").read_text() == "late"
        assert (shared / "g").read_text() == "=="
        assert (shared / "removed").read_text() == "used"
        assert "f (f.late" in warnings(done)
        assert "written by 'soon' and by 'late'" in warnings(done)
        assert (shared / "f.late-2").exists() == (number == 2)


def test_what_the_user_changed_meanwhile_stays(tmp_path: Path, shared: Path) -> None:
    steps = [
        ("write", "changed", "guest's"), ("write", "new", "guest's"), ("unlink", "removed"),
        ("write", "sub/inner", "guest's"), ("sleep", "500"),
    ]  # fmt: skip

    def work() -> None:
        for name in ("changed", "new", "removed", "mine"):
            (shared / name).write_text("the user's")
        (shared / "same").unlink()

    done = run([guest(tmp_path, "w", *steps)], base=tmp_path, on_view=once(work))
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
    assert "shared: changed (changed.w), new (new.w)" in warnings(done)
    assert "removed: changed during the run, so kept" in warnings(done)


def test_no_link_leads_out_of_the_folder(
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
    done = run([guest(tmp_path, "w", *steps)], base=tmp_path, on_view=once(work))
    assert contents(outside) == {"inner": "precious"}
    kept = Path(warnings(done).split("what 'w' made of it is in ")[1].splitlines()[0])
    assert (kept / "sub/new").read_text() == "guest's"


def test_a_folder_that_cannot_be_looked_into_costs_nothing(
    tmp_path: Path, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user replaces a directory with a symlink loop during the run."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def work() -> None:
        shutil.rmtree(shared / "sub")
        (shared / "sub").symlink_to("sub")

    steps = [("write", "sub/new", "guest's"), ("unlink", "sub/inner"), ("write", "last", "too"),
             ("sleep", "500")]  # fmt: skip
    done = run([guest(tmp_path, "w", *steps)], base=tmp_path, on_view=once(work))
    assert (shared / "last").read_text() == "too"
    kept = Path(warnings(done).split("what 'w' made of it is in ")[1].splitlines()[0])
    assert (kept / "sub/new").read_text() == "guest's"


def test_what_is_no_file_is_named_and_stays(tmp_path: Path, shared: Path) -> None:
    os.mkfifo(shared / "pipe")
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(shared / "socket"))
        done = run([guest(tmp_path, "w", ("write", "f", "text"))], base=tmp_path)
    assert "pipe, socket: not seen by guests" in warnings(done)
    assert (shared / "f").read_text() == "text"
    assert (shared / "pipe").is_fifo()
    assert (shared / "socket").is_socket()


@contextmanager
def room(size: int) -> Generator[None]:
    """Limits the size of files that this process writes, to simulate a full disk."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_a_full_disk_leaves_both_versions(tmp_path: Path, shared: Path) -> None:
    os.link(shared / "changed", tmp_path / "other name")
    told: list[str] = []
    place = tmp_path / "place"
    place.mkdir()
    folders = DirectoryCopies(place, tmp_path, told.append)
    copy = folders.copy_of("w", shared)
    for name in ("same", "changed", "new"):
        (copy / name).write_text("x" * 10_000)
    (copy / "small").write_text("fits")
    (copy / "moved").unlink()
    with room(5_000):
        folders.write_back("w")
    assert contents(shared) == {
        "same": "old same", "changed": "old changed", "removed": "old removed",
        "sub/inner": "old sub/inner", "link": "-> same", "small": "fits",
    }  # fmt: skip
    assert len(told) == 1
    assert "changed, new, same: not written (File too large)" in told[0]
    kept = Path(told[0].rsplit(" ", 1)[1])
    assert contents(kept) == dict.fromkeys(("same", "changed", "new"), "x" * 10_000)


def test_no_room_for_a_copy_refuses_the_run_before_it_costs_an_earlier_one(
    tmp_path: Path, shared: Path
) -> None:
    with pytest.raises(Exception, match=r"cannot copy .*File too large"), room(5):
        DirectoryCopies(tmp_path, tmp_path, print).copy_of("w", shared)


def test_the_command_line_and_equal_runs(tmp_path: Path, shared: Path) -> None:
    """Two runs on identical directories leave identical directories."""
    write(tmp_path, "w", file_guest(("append", "log", "line\n"), ("rename", "moved", "there")))
    found: list[dict[str, str]] = []
    for name in ("a", "b"):
        shutil.copytree(shared, tmp_path / name, symlinks=True)
        done = maxwell("run", "w.wasm", "--deterministic", "--dir", f"{name}:/d", cwd=tmp_path)
        assert done.code == 0, done.err
        found.append(contents(tmp_path / name))
    assert found[0] == found[1]
    assert found[0]["log"] == "line\n"
    assert found[0]["there"] == "old moved"


def test_a_hole_in_a_file_costs_no_room(tmp_path: Path) -> None:
    """Copies a 4 TiB sparse file, such as a disk image, without allocating its holes."""
    folder, size = tmp_path / "images", 1 << 42
    folder.mkdir()
    with (folder / "disk").open("wb") as file:
        file.write(b"begin")
        file.seek(size // 2)
        file.write(b"middle")
        file.truncate(size)
    with (folder / "empty").open("wb") as file:
        file.truncate(size)
    copy = DirectoryCopies(tmp_path / "place", tmp_path, print).copy_of("w", folder)
    for name, blocks_max in (("disk", 64), ("empty", 0)):
        status = (copy / name).stat()
        assert status.st_size == size
        assert status.st_blocks <= blocks_max
    with (copy / "disk").open("rb") as file:
        assert file.read(6) == b"begin\0"
        file.seek(size // 2)
        assert file.read(7) == b"middle\0"


@pytest.mark.parametrize("names", [1, 2])
def test_a_hole_stays_one_on_the_way_back(tmp_path: Path, names: int) -> None:
    """A hard-linked file is rewritten in place, so old data in its new holes is cleared."""
    folder, size = tmp_path / "images", 1 << 28
    folder.mkdir()
    with (folder / "disk").open("wb") as file:
        file.write(b"begin")
        file.seek(1 << 26)
        file.write(b"middle")
        file.truncate(size // 2)
    if names == 2:
        os.link(folder / "disk", folder / "twice")
    copies = DirectoryCopies(tmp_path / "place", tmp_path, print)
    copy = copies.copy_of("w", folder)
    (copy / "disk").unlink()
    with (copy / "disk").open("wb") as file:
        file.seek(1 << 20)
        file.write(b"later")
        file.truncate(size)
    copies.write_back("w")
    status = (folder / "disk").stat()
    assert (status.st_size, status.st_nlink) == (size, names)
    assert status.st_blocks <= 64
    with (folder / "disk").open("rb") as file:
        assert file.read(6) == bytes(6)
        file.seek(1 << 20)
        assert file.read(6) == b"later\0"
        file.seek(1 << 26)
        assert file.read(6) == bytes(6)


def test_who_interrupts_a_copy_does_not_wait_for_its_end(tmp_path: Path) -> None:
    folder = tmp_path / "large"
    folder.mkdir()
    (folder / "file").write_bytes(bytes(3 << 20))
    asked: list[int] = []

    def give_up() -> bool:
        asked.append(1)
        return len(asked) == 2

    folders = DirectoryCopies(tmp_path / "place", tmp_path, print, give_up=give_up)
    with pytest.raises(KeyboardInterrupt):
        folders.copy_of("w", folder)
    assert len(asked) == 2
