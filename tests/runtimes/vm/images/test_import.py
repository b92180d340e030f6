"""Tests `maxwell image import` with the real skopeo, umoci and Distribution registry."""

from __future__ import annotations

import gzip
import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from maxwell.runtimes.vm.images.importer import import_image
from maxwell.runtimes.vm.images.store import list_images, resolve_image
from support.cli.invocation import Maxwell
from support.runtimes.vm.images.real_registry import registry, run_in_sandbox, skopeo_copy
from support.runtimes.vm.images.samples import debris, docker_archive, extract, stored_image

__all__ = ["registry"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("store")]

LAYERS = [
    [
        ("etc", 0o755, None),
        ("etc/os-release", 0o644, b'PRETTY_NAME="Test 1"\n'),
        ("etc/shadow", 0o000, b"unreadable"),
        ("read-only", 0o555, None),
        ("read-only/file", 0o755, b"old"),
        ("deleted", 0o644, b""),
    ],
    [("read-only/file", 0o755, b"new"), (".wh.deleted", 0o644, b""), ("link", 0o777, "/etc")],
]


@pytest.fixture
def archive(here: Path) -> Path:
    env = ["PATH=/opt/bin", "A=b=c", "EMPTY=", "malformed"]
    return docker_archive(here / "saved.tar", LAYERS, tags=["agent:v1"], env=env)


def test_docker_archive(maxwell: Maxwell, archive: Path, store: Path, here: Path) -> None:
    result = maxwell("image", "import", archive.name)
    image = resolve_image("agent:v1")
    assert (result.code, result.out) == (0, f"{image.digest}\n")
    assert "unpacking 2 layers" in result.err
    assert image.env == {"PATH": "/opt/bin", "A": "b=c", "EMPTY": ""}
    assert image.description == "Test 1"
    root = extract(image.path, here / "root")
    assert (root / "read-only/file").read_bytes() == b"new"
    assert (root / "read-only/file").stat().st_mtime == 1_700_000_000
    assert (root / "link").readlink() == Path("/etc")
    assert not (root / "deleted").exists()
    assert "localhost" in (root / "etc/hosts").read_text()
    assert all((root / name).is_dir() for name in ("dev", "proc", "run", "sys", "tmp"))
    assert debris(store) == []


def test_all_formats_give_the_same_digest(archive: Path, here: Path) -> None:
    skopeo_copy("docker-archive:saved.tar", "oci-archive:oci.tar:example.com/a:v2")
    skopeo_copy("docker-archive:saved.tar", "oci:layout:v3")
    skopeo_copy("--dest-compress-format=zstd", "docker-archive:saved.tar", "oci:zstd:v4")
    (here / "A:b.tar.gz").write_bytes(gzip.compress(archive.read_bytes()))
    sources = ["saved.tar", "oci.tar", "layout", "oci:layout:v3", "zstd", "A:b.tar.gz"]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(import_image, sources))
    (image,) = list_images()
    names = ("agent:v1", "example.com/a:v2", "layout:latest", "layout:v3", "zstd:latest")
    assert image.names == names


@pytest.mark.tier("ci")
def test_pull_from_a_registry(maxwell: Maxwell, archive: Path, registry: str, store: Path) -> None:
    name = f"{registry}/team/agent:v1"
    options = ("--dest-tls-verify=false", "--digestfile=digest")
    skopeo_copy(*options, f"docker-archive:{archive}", f"docker://{name}")
    pulled = json.loads(maxwell("image", "import", name, "--json").out)
    assert (pulled["names"], pulled["env"]["A"]) == ([name], "b=c")
    assert import_image(f"{name}@{Path('digest').read_text()}").digest == pulled["digest"]
    missing = maxwell("image", "import", f"{registry}/team/agent:v2")
    assert "manifest unknown" in missing.err
    assert (missing.code, debris(store)) == (125, [])


def test_foreign_architecture_is_rejected(maxwell: Maxwell, here: Path, store: Path) -> None:
    docker_archive(here / "arm.tar", LAYERS, architecture="arm64")
    assert "the image is for linux/arm64" in maxwell("image", "import", "arm.tar").err
    assert list_images() == debris(store) == []


def test_corrupt_layer_keeps_the_existing_image(
    maxwell: Maxwell, archive: Path, store: Path
) -> None:
    existing = stored_image("agent:v1")
    archive.write_bytes(archive.read_bytes().replace(b"unreadable", b"UNREADABLE"))
    assert "MX2104" in maxwell("image", "import", archive.name).err
    assert (list_images(), debris(store)) == ([existing], [])


@pytest.mark.parametrize("link", ["etc", "etc/hosts", "etc/os-release", "tmp"])
def test_links_in_an_image_are_not_followed(here: Path, link: str) -> None:
    outside = here / "outside"
    outside.mkdir(mode=0o750)
    (outside / "os-release").write_text('PRETTY_NAME="Host"\n')
    target = outside / Path(link).name if "/" in link else outside
    archive = docker_archive(here / "links.tar", [[(link, 0o777, str(target))]])
    assert import_image(str(archive)).description == ""
    assert (os.listdir(outside), outside.stat().st_mode & 0o7777) == (["os-release"], 0o750)


def test_import_needs_no_privileges(archive: Path, store: Path) -> None:
    output = run_in_sandbox([], f'"$0" -m maxwell image import --quiet {archive.name}')
    assert output == f"{resolve_image('agent:v1').digest}\n"
    assert debris(store) == []


@pytest.mark.parametrize("size_mib", [2, 6], ids=["while copying", "while unpacking"])
def test_full_disk(here: Path, store: Path, size_mib: int) -> None:
    docker_archive(here / "large.tar", [[("data", 0o644, os.urandom(4 << 20))]])
    store.mkdir()
    options = ["--size", str(size_mib << 20), "--tmpfs", str(store)]
    output = run_in_sandbox(options, '"$0" -m maxwell image import large.tar; find vm -size +1k')
    assert f"cannot import large.tar: no space left in {store} [MX2104]" in output
    assert "vm/" not in output
