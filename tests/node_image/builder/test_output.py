"""Tests which outputs the builder accepts, and that it writes them atomically."""

import os
import stat
from pathlib import Path

import pytest

from maxwell.errors import VmError
from maxwell.node_image.build.output import (
    atomic_output,
    check_file_type,
    copy_range,
    locked_image,
    resolve_output,
)

MIB = 1 << 20


@pytest.mark.parametrize(
    ("is_link", "kind"),
    [(False, "a block device"), (True, "a symbolic link to a block device")],
    ids=["device", "link"],
)
def test_rejects_block_devices(is_link: bool, kind: str) -> None:
    with pytest.raises(VmError, match=f"cannot write disk: it is {kind},") as error:
        check_file_type(Path("disk"), stat.S_IFBLK | 0o660, is_link=is_link)
    assert error.value.code == "MX2210"


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("pipe", "it is a pipe"),
        ("link", "it is a symbolic link to a pipe"),
        ("directory", "it is a directory"),
        ("missing/node.img", "No such file or directory"),
        ("pipe/node.img", "Not a directory"),
        ("loop", "Too many levels of symbolic links"),
        ("mistyped-device", "it is in /dev"),
    ],
)
def test_rejects_other_files(tmp_path: Path, name: str, message: str) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "directory").mkdir()
    (tmp_path / "link").symlink_to("pipe")
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "mistyped-device").symlink_to("/dev/maxwell-no-such-disk")
    with pytest.raises(VmError, match=message):
        resolve_output(tmp_path / name)


def test_follows_a_link_to_a_regular_file(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("node.img")
    assert resolve_output(tmp_path / "link") == tmp_path.resolve() / "node.img"


def test_new_file_is_private_and_a_replacement_keeps_the_mode(tmp_path: Path) -> None:
    path = tmp_path / "node.img"
    for mode in (0o600, 0o640):
        with atomic_output(path) as descriptor:
            os.write(descriptor, b"new")
        assert stat.S_IMODE(path.stat().st_mode) == mode
        path.chmod(0o640)


def test_replaces_the_partial_file_of_a_killed_build(tmp_path: Path) -> None:
    (tmp_path / ".node.img.partial").write_bytes(b"left behind")
    with atomic_output(tmp_path / "node.img") as descriptor:
        os.write(descriptor, b"new")
    assert [(x.name, x.read_bytes()) for x in tmp_path.iterdir()] == [("node.img", b"new")]


def test_rejects_concurrent_writers(tmp_path: Path) -> None:
    path = tmp_path / "node.img"
    with atomic_output(path), pytest.raises(VmError, match="in use"), atomic_output(path):
        pass
    with locked_image(path), pytest.raises(VmError, match="in use"), locked_image(path):
        pass


def test_copy_keeps_holes_and_stays_within_the_range(tmp_path: Path) -> None:
    with (tmp_path / "a").open("w+b") as source, (tmp_path / "b").open("w+b") as target:
        for offset, data in [(0, b"before"), (3 * MIB, b"inside"), (9 * MIB, b"after")]:
            os.pwrite(source.fileno(), data, offset)
        target.truncate(16 * MIB)
        copy_range(source.fileno(), MIB, 8 * MIB, target.fileno(), 2 * MIB)
        assert target.read() == bytes(4 * MIB) + b"inside" + bytes(12 * MIB - 6)
    assert (tmp_path / "b").stat().st_blocks * 512 <= 2 * MIB
