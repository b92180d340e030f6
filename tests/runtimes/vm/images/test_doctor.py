"""Tests the VM checks of `maxwell doctor`."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from maxwell.cli.doctor_vm_checks import check_images, check_monitor
from maxwell.runtimes.vm.images import boot_files, tools
from maxwell.runtimes.vm.monitors import selection
from maxwell.runtimes.vm.spec import Backend
from support.runtimes.vm.images.samples import stored_image

EMULATION = Backend(
    monitor="qemu", accelerator="tcg", executable="", version="7.2.0", cpu="", tsc_khz=1
)
KVM = msgspec.structs.replace(EMULATION, accelerator="kvm")
SLOW = "QEMU 7.2.0 with emulation, which is slow and isolates less than KVM"


@pytest.fixture(autouse=True)
def agent(store: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(boot_files, "AGENT_PATH", Path(__file__))


@pytest.mark.parametrize(
    ("failure", "status", "detail"),
    [
        ("", "ok", "QEMU 7.2.0 with KVM"),
        ("KVM timed out", "note", f"{SLOW}; KVM timed out"),
        (
            None,
            "note",
            f"QEMU 7.2.0 with KVM if its test boot succeeds on first use, otherwise {SLOW}",
        ),
    ],
)
def test_monitor_follows_the_cached_probe(
    monkeypatch: pytest.MonkeyPatch, failure: str | None, status: str, detail: str
) -> None:
    monkeypatch.setattr(selection, "known_backends", lambda: [(KVM, failure), (EMULATION, "")])
    assert (check_monitor().status, check_monitor().detail) == (status, detail)


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_names_the_installed_qemu() -> None:
    assert "with emulation, which is slow and isolates less" in check_monitor().detail


def test_lists_missing_packages_and_creates_nothing(
    store: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = store.with_name("bin")
    directory.mkdir()
    for name in ("apt-get", "dpkg-deb", "bwrap"):
        (directory / name).symlink_to("/bin/false")
    monkeypatch.setenv("PATH", str(directory))
    assert "skopeo umoci zstd`" in str(check_images().hint)
    assert check_monitor().status == check_images().status == "note"
    assert not store.exists()


def test_hints_use_dnf_on_fedora(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (here / "dnf").symlink_to("/bin/false")
    monkeypatch.setenv("PATH", str(here))
    monkeypatch.setattr(tools, "_DEBIAN_MARKER", str(here / "missing"))
    assert check_monitor().hint == "run `sudo dnf install qemu-system-x86`"
    assert "skopeo zstd`, and put umoci from" in str(check_images().hint)


def test_reports_stored_images(store: Path) -> None:
    assert "the default image is built on first use" in check_images().detail
    stored_image("default")
    assert check_images().detail.startswith(f"1 in {store}, 4 KiB; the guest kernel")
