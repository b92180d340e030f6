"""Tests root replacement on a small image that sfdisk and mtools prepare and read."""

import os
import resource
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from maxwell.cli.commands.image import command
from maxwell.errors import MaxwellError, VmError
from maxwell.node_image.build import disk
from maxwell.node_image.build.builder import Contents, build_node_image, export_node_root
from maxwell.node_image.build.output import locked_image
from maxwell.node_image.build.partitions import read_partitions
from maxwell.node_image.build.root import RootFiles
from maxwell.runtimes.vm.images.tools import find_tool

pytestmark = pytest.mark.usefixtures("vm_dir")

MIB = 1 << 20
GIB = 1 << 30
TABLE = """label: gpt
start=1MiB, size=2MiB, type=U, name=maxwell-boot
start=3MiB, size=2MiB, name=maxwell-root
start=5MiB, size=2MiB, name=maxwell-state
"""
STATE = b"accounts" * (MIB // 4)
CONFIG = b'[node]\r\npower = "65W"\r\n'


def run(tool: str, *arguments: str | Path, data: bytes = b"") -> bytes:
    argv = [find_tool(tool) or tool, *arguments]
    return subprocess.run(argv, input=data, check=True, capture_output=True).stdout


@pytest.fixture(scope="module")
def used_image(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    path = tmp_path_factory.mktemp("image") / "disk"
    path.write_bytes(bytes(3 * MIB) + b"o" * 2 * MIB + STATE + bytes(MIB))
    run("sfdisk", "--no-reread", "--no-tell-kernel", path, data=TABLE.encode())
    run("mkfs.vfat", "--offset", "2048", path, "2048")
    run("mmd", "-i", f"{path}@@1M", "::linux")
    for name, data in {"maxwell.toml": CONFIG, "ca.pem": b"ca", "linux/vmlinuz": b"old"}.items():
        run("mcopy", "-i", f"{path}@@1M", "-", f"::{name}", data=data)
    return path.read_bytes()


@pytest.fixture
def image(tmp_path: Path, used_image: bytes) -> Path:
    (tmp_path / "output").mkdir()
    (tmp_path / "output/node.img").write_bytes(used_image)
    return tmp_path / "output/node.img"


@pytest.fixture
def files(tmp_path: Path) -> RootFiles:
    (tmp_path / "boot/linux").mkdir(parents=True)
    (tmp_path / "boot/linux/vmlinuz").write_bytes(b"new kernel")
    (tmp_path / "root.erofs").write_bytes(b"new root")
    return RootFiles(root=tmp_path / "root.erofs", tree=tmp_path, boot=tmp_path / "boot")


def update(image: Path, files: RootFiles, size_bytes: int | None = None, **config: bytes) -> None:
    with locked_image(image) as descriptor:
        disk.update_image(
            image, descriptor, files, files.tree, size_bytes=size_bytes, config=config
        )


def boot_file(image: Path, name: str) -> bytes:
    return run("mcopy", "-i", f"{image}@@1M", f"::{name}", "-")


def test_update_keeps_the_state_and_the_users_files(
    image: Path, files: RootFiles, used_image: bytes
) -> None:
    update(image, files)
    data = image.read_bytes()
    assert (data[:MIB], data[5 * MIB :]) == (used_image[:MIB], used_image[5 * MIB :])
    assert data[3 * MIB : 5 * MIB] == b"new root".ljust(2 * MIB, b"\0")
    names = ("maxwell.toml", "ca.pem", "linux/vmlinuz")
    assert [boot_file(image, name) for name in names] == [CONFIG, b"ca", b"new kernel"]


def test_update_can_grow_the_image_and_replace_the_configuration(
    image: Path, files: RootFiles
) -> None:
    update(image, files, 16 * MIB, **{"maxwell.toml": b"# new"})
    assert image.stat().st_size == 16 * MIB
    assert image.read_bytes()[5 * MIB : 7 * MIB] == STATE
    assert boot_file(image, "maxwell.toml") == b"# new"


def test_failed_update_leaves_the_image_unchanged(
    image: Path, files: RootFiles, used_image: bytes
) -> None:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (8 * GIB, limits[1]))
    try:
        with pytest.raises(VmError, match="File too large"):
            update(image, files, 9 * GIB)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert [path.read_bytes() for path in image.parent.iterdir()] == [used_image]


def test_rejects_a_root_that_does_not_fit(image: Path, files: RootFiles, used_image: bytes) -> None:
    os.truncate(files.root, 2 * MIB + 1)
    with pytest.raises(VmError, match="the new root needs"):
        update(image, files)
    assert image.read_bytes() == used_image


def test_reads_the_backup_of_a_damaged_partition_table(image: Path) -> None:
    with image.open("r+b") as file:
        expected = read_partitions(file.fileno())
        assert expected["maxwell-state"] == (5 * MIB, 2 * MIB)
        os.pwrite(file.fileno(), b"damage", 1024 + 32)
        assert read_partitions(file.fileno()) == expected


def test_does_not_overwrite_an_image_by_default(image: Path, used_image: bytes) -> None:
    with pytest.raises(VmError, match="already exists and holds a node's keys") as error:
        build_node_image(image)
    assert "--update" in (error.value.hint or "")
    assert image.read_bytes() == used_image


@pytest.mark.parametrize(
    ("length", "message"),
    [(None, "does not exist"), (0, "not a raw Maxwell node image"), (6 * MIB, "is truncated")],
    ids=["missing", "empty", "truncated"],
)
def test_update_rejects_other_files(image: Path, length: int | None, message: str) -> None:
    if length is None:
        image.unlink()
    else:
        os.truncate(image, length)
    with pytest.raises(VmError, match=message):
        build_node_image(image, existing="update")


def test_rejects_bad_options_before_building(image: Path, vm_dir: Path) -> None:
    new, config = image.with_name("new.img"), image.with_name("node.toml")
    with pytest.raises(VmError, match="cannot shrink"):
        build_node_image(image, existing="update", size_bytes=MIB)
    with pytest.raises(VmError, match="--size 2 GiB is too small"):
        build_node_image(new, size_bytes=2 * GIB)
    with pytest.raises(MaxwellError, match="invalid --extra"):
        build_node_image(new, Contents(extras=("proof",)))
    with pytest.raises(VmError, match="invalid package name"):
        build_node_image(new, Contents(packages=("--purge",)))
    config.write_text('[node]\npower = "lots"\n')
    with pytest.raises(MaxwellError, match=r"node\.toml:2"):
        build_node_image(new, config=config)
    with pytest.raises(VmError, match="it is not a directory"):
        export_node_root(image, Contents())
    assert not new.exists()
    assert not vm_dir.exists()


def test_names_the_packages_of_missing_tools(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "apt-get").touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(VmError, match=r"micromamba.*mmdebstrap") as error:
        build_node_image(tmp_path / "node.img")
    assert "mmdebstrap mtools" in (error.value.hint or "")
    assert "`, and put micromamba from https://" in (error.value.hint or "")


@pytest.mark.parametrize("options", ["--update --force", "--export-root out --size 8GiB"])
def test_rejects_conflicting_options(options: str) -> None:
    result = CliRunner().invoke(command, ["node", *options.split()])
    assert result.exit_code == 2
    assert options.split()[0] in result.output


def test_export_has_no_configuration_file(tmp_path: Path, files: RootFiles) -> None:
    disk.export_root(tmp_path / "out", files)
    found = {x.name: x.read_bytes() for x in (tmp_path / "out").rglob("*") if x.is_file()}
    assert found == {"root.erofs": b"new root", "vmlinuz": b"new kernel"}


def test_export_replaces_only_an_earlier_export(tmp_path: Path, files: RootFiles) -> None:
    contents = Contents(packages=("--purge",))  # Stops the build after the output is accepted.
    (tmp_path / "host/boot/loader").mkdir(parents=True)
    with pytest.raises(VmError, match="is not from an earlier export"):
        export_node_root(tmp_path / "host", contents)
    disk.export_root(tmp_path / "out", files)
    with pytest.raises(VmError, match="invalid package name"):
        export_node_root(tmp_path / "out", contents)


def test_root_partition_has_room_for_twice_the_root() -> None:
    assert disk.plan_sizes(GIB + 1, 32 * GIB) == (32 * GIB, 3 * GIB)
