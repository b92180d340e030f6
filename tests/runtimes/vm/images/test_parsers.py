"""Tests and fuzzes the parsers of names, sources, image trailers and kernels."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.image_file import read_metadata
from maxwell.runtimes.vm.images.import_source import parse_source
from maxwell.runtimes.vm.images.kernel_package import extract_elf
from maxwell.runtimes.vm.images.names import parse_name
from support.runtimes.vm.images.samples import ELF, bzimage, docker_archive, image_file

DIGEST = "sha256:" + "ab" * 32


def mutations(data: bytes, count: int, start: int = 0) -> Iterator[bytes]:
    generator = random.Random(31)
    for _ in range(count):
        mutated = bytearray(data)
        for _ in range(generator.randint(1, 4)):
            mutated[generator.randrange(start, len(data))] = generator.randrange(256)
        yield bytes(mutated[: generator.choice([None, None, generator.randrange(len(data))])])


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("agent", "agent:latest"),
        ("docker.io/library/python:3.13-slim", "python:3.13-slim"),
        ("docker.io/team/agent", "team/agent:latest"),
        ("localhost:5000/a_b/c--d:V1", "localhost:5000/a_b/c--d:V1"),
        ("Agent", None),
        ("a:", None),
        ("../a", None),
        ("a+b", None),
        ("a\n", None),
        ("a" * 300, None),
        (DIGEST, None),
    ],
)
def test_names(text: str, name: str | None) -> None:
    assert parse_name(text) == name


@pytest.mark.parametrize(
    ("text", "reference", "name", "is_loopback"),
    [
        ("python:3", "python:3", "python:3", False),
        ("localhost", "localhost", "localhost:latest", False),
        ("docker://127.0.0.1:5000/a", "127.0.0.1:5000/a", "127.0.0.1:5000/a:latest", True),
        ("localhost.example/a", "localhost.example/a", "localhost.example/a:latest", False),
        (f"python:3@{DIGEST}", f"python@{DIGEST}", "python:3", False),
        (f"localhost:1/a@{DIGEST}", f"localhost:1/a@{DIGEST}", f"localhost:1/a:{'ab' * 6}", True),
    ],
)
def test_registry_references(
    here: Path, text: str, reference: str, name: str, is_loopback: bool
) -> None:
    (here / "localhost").mkdir()
    source = parse_source(text)
    assert (source.transport, source.reference, source.names) == ("docker", reference, (name,))
    assert source.is_loopback_registry == is_loopback


@pytest.mark.parametrize("text", ["gone.tar", "./gone", "oci:gone", "notes", "", "-x", "a@b", "."])
def test_bad_paths_are_not_sent_to_a_registry(here: Path, text: str) -> None:
    (here / "notes").write_text("not an image")
    with pytest.raises(VmError, match="cannot import"):
        parse_source(text)


@pytest.mark.usefixtures("here")
def test_fuzz_references() -> None:
    generator = random.Random(31)
    words = [*"a0/:@.-_+ \n\0é", "docker://", "oci:", "docker.io/", "library/", "..", DIGEST]
    for _ in range(2000):
        text = "".join(generator.choices(words, k=generator.randint(0, 7)))
        if (name := parse_name(text)) is not None:
            assert parse_name(name) == name
            assert "+" not in name
        with suppress(VmError):
            parse_source(text)


def test_fuzz_archives(tmp_path: Path) -> None:
    path = docker_archive(tmp_path / "image.tar", [], tags=["a:1"])
    assert parse_source(str(path)).names == ("a:1",)
    for data in mutations(path.read_bytes()[:2048], 300):
        path.write_bytes(data)
        with suppress(VmError):
            parse_source(str(path))


def test_fuzz_image_trailer(tmp_path: Path) -> None:
    path = image_file(tmp_path / "image", bytes(4030), A="1")
    for data in mutations(path.read_bytes(), 300, start=4030):
        path.write_bytes(data)
        read_metadata(path)


@pytest.mark.parametrize("compression", ["xz", "gzip"])
def test_fuzz_bzimage(tmp_path: Path, compression: str) -> None:
    image = bzimage(compression=compression)
    assert extract_elf(image, tmp_path) == extract_elf(ELF, tmp_path) == ELF
    for data in mutations(image, 1000, start=0x1F0):
        with suppress(VmError):
            assert extract_elf(data, tmp_path) == ELF
