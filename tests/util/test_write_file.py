"""Output files are overwritten like `cp` does, preserving devices, FIFOs and links."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from maxwell.proofs.input_commitment_secret import InputOpening
from maxwell.util.user_file_io import write_file
from maxwell.views.prometheus_textfile import PrometheusFile


def regular(path: Path) -> None:
    path.write_text("old, and longer than the new one")
    path.chmod(0o640)


def symlinked(path: Path) -> None:
    regular(path.with_name("target"))
    path.symlink_to("target")


def dangling(path: Path) -> None:
    path.symlink_to("later")


def hard_linked(path: Path) -> None:
    regular(path)
    os.link(path, path.with_name("twice"))


def absent(path: Path) -> None:
    del path


def state(directory: Path) -> dict[str, tuple[int, int, bytes, str]]:
    """Returns the mode, link count, contents and symlink target of each file."""
    return {
        path.name: (
            path.stat().st_mode,
            path.stat().st_nlink,
            path.read_bytes(),
            str(path.readlink()) if path.is_symlink() else "",
        )
        for path in directory.iterdir()
    }


@pytest.mark.parametrize("make", [regular, symlinked, hard_linked, absent])
def test_overwrite_matches_cp(tmp_path: Path, make: Callable[[Path], None]) -> None:
    source = tmp_path / "source"
    source.write_bytes(b"new")
    source.chmod(0o666 & ~_umask())
    for name in ("cp", "ours"):
        (tmp_path / name).mkdir()
        make(tmp_path / name / "file")
    subprocess.run(["cp", source, tmp_path / "cp/file"], check=True)
    write_file(tmp_path / "ours/file", b"new")
    assert state(tmp_path / "ours") == state(tmp_path / "cp")


def _umask() -> int:
    mask = os.umask(0)
    os.umask(mask)
    return mask


def test_dangling_symlink_target_is_created(tmp_path: Path) -> None:
    dangling(tmp_path / "file")
    write_file(tmp_path / "file", b"new")
    assert (tmp_path / "later").read_bytes() == b"new"
    assert (tmp_path / "file").is_symlink()


def test_device_file_is_not_replaced(tmp_path: Path) -> None:
    write_file(Path("/dev/null"), b"new")
    assert Path("/dev/null").is_char_device()
    (tmp_path / "null").symlink_to("/dev/null")
    write_file(tmp_path / "null", b"new", secret=True)
    assert (tmp_path / "null").readlink() == Path("/dev/null")
    with pytest.raises(OSError, match="No space left"):
        write_file(Path("/dev/full"), b"new")


def test_fifo_reader_receives_data(tmp_path: Path) -> None:
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    read: list[bytes] = []
    reader = threading.Thread(target=lambda: read.append(fifo.read_bytes()))
    reader.start()
    write_file(fifo, b"x" * 300_000)
    reader.join()
    assert read == [b"x" * 300_000]
    assert fifo.is_fifo()


def test_metrics_file_does_not_block_on_fifo(tmp_path: Path) -> None:
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    PrometheusFile(fifo)
    assert fifo.is_fifo()
    PrometheusFile(Path("/dev/null"))
    assert Path("/dev/null").is_char_device()


def test_standard_output_is_written_in_order(tmp_path: Path) -> None:
    code = (
        "from pathlib import Path\nfrom maxwell.util.user_file_io import write_file\n"
        "print('before')\nwrite_file(Path('/dev/stdout'), b'between\\n')\nprint('after')\n"
    )
    with (tmp_path / "out").open("wb") as out:
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
        subprocess.run([sys.executable, "-c", code], stdout=out, env=environment, check=True)
    assert (tmp_path / "out").read_text() == "before\nbetween\nafter\n"


@pytest.mark.parametrize("make", [regular, hard_linked, symlinked])
def test_failed_write_preserves_existing_file(tmp_path: Path, make: Callable[[Path], None]) -> None:
    make(tmp_path / "file")
    before = state(tmp_path)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100, limits[1]))
    try:
        with pytest.raises(OSError, match="File too large"):
            write_file(tmp_path / "file", b"x" * 1_000)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert state(tmp_path) == before


def test_secret_file_has_owner_only_permissions(tmp_path: Path) -> None:
    opening = InputOpening(commitment=bytes(32), batch=1, seed=bytes(32))
    regular(tmp_path / "old")
    symlinked(tmp_path / "link")
    for name in ("old", "link", "new"):
        opening.save(tmp_path / name)
        assert (tmp_path / name).stat().st_mode & 0o777 == 0o600
        assert InputOpening.load(tmp_path / name) == opening
    assert (tmp_path / "link").is_symlink()


@pytest.mark.skipif(os.getuid() == 0, reason="root may write to all files")
def test_read_only_file_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("old")
    (tmp_path / "file").chmod(0o444)
    with pytest.raises(PermissionError):
        write_file(tmp_path / "file", b"new")
