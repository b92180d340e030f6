"""Finding Debian's mirror among the configured package sources, which are local directories."""

import hashlib
import shutil
from pathlib import Path

import pytest

from maxwell.errors import VmError
from maxwell.node_image.build.packages import package_tree
from maxwell.runtimes.vm.images.apt import SOURCES_VARIABLE, Apt
from maxwell.runtimes.vm.images.staging import no_progress

pytestmark = pytest.mark.skipif(shutil.which("apt-get") is None, reason="apt is not installed")


def configure(directory: Path, monkeypatch: pytest.MonkeyPatch, origin: str) -> Path:
    """Lists one archive twice, which makes apt print warnings, and returns its directory."""
    suite = directory / "mirror/dists/stable"
    index = b"Package: hello\nVersion: 1\nArchitecture: amd64\nFilename: hello.deb\nSize: 1\n"
    (suite / "main/binary-amd64").mkdir(parents=True)
    (suite / "main/binary-amd64/Packages").write_bytes(index)
    (suite / "Release").write_text(
        f"Origin: {origin}\nLabel: {origin}\nSuite: stable\nComponents: main\n"
        "Architectures: amd64\nDate: Thu, 01 Jan 2015 00:00:00 UTC\nSHA256:\n"
        f" {hashlib.sha256(index).hexdigest()} {len(index)} main/binary-amd64/Packages\n"
    )
    entry = f"deb [trusted=yes] file:{directory}/mirror stable main\n"
    (directory / "test.list").write_text(entry * 2)
    monkeypatch.setenv(SOURCES_VARIABLE, str(directory / "test.list"))
    monkeypatch.setenv("MAXWELL_VM_DIR", str(directory / "vm"))
    return directory / "mirror"


def test_mirror_comes_from_the_sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mirror = configure(tmp_path, monkeypatch, "Debian")
    apt = Apt(tmp_path / "apt")
    apt.update()
    assert apt.debian_mirror() == f"file:{mirror}/"
    assert apt.mirrors("Debian-Security") == []


@pytest.mark.parametrize(
    ("origin", "message"),
    [
        ("Ubuntu", "no package source is a Debian mirror"),
        pytest.param("Debian", "does not provide trixie", marks=pytest.mark.slow),
    ],
    ids=["no-mirror", "incomplete-mirror"],
)
def test_node_image_needs_a_debian_mirror(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, origin: str, message: str
) -> None:
    configure(tmp_path, monkeypatch, origin)
    with pytest.raises(VmError, match=message) as error:
        package_tree([], no_progress, refresh=False)
    assert SOURCES_VARIABLE in (error.value.hint or "")
