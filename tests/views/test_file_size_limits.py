"""Oversized files are rejected without being read, and pipes do not block.

Uses sparse 64 GiB files and the kernel's count of bytes read.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from maxwell.audit.run import audit_folder
from maxwell.config import load_fleet
from maxwell.engine.drivers.wasm.module_compiler import MODULE_BYTES_MAX, ModuleCompiler
from maxwell.errors import MaxwellError
from maxwell.lab.heat.demo_node import read_secret
from maxwell.market.receipts.store import read_file as read_receipts
from maxwell.util.user_file_io import read_file, size_text
from maxwell.views.report import Report

if TYPE_CHECKING:
    from collections.abc import Callable

HUGE: int = 64 << 30


def bytes_read() -> int:
    """Returns the total bytes that this process has read."""
    return int(Path("/proc/self/io").read_text().split()[1])


def admit(file: Path) -> None:
    ModuleCompiler(file.parent, None, {}).admit_all([("p", file)])


def audit(file: Path) -> None:
    found = audit_folder(file.parent).violation
    assert found is not None
    raise MaxwellError(found.message)


READERS: dict[str, tuple[Callable[[Path], object], str]] = {
    "x.wasm": (admit, "256 MiB"),
    "report.json": (lambda file: Report.load(file.parent), "1 GiB"),
    "receipts.cbor": (read_receipts, "1 GiB"),
    "summary.cbor": (audit, "16 MiB"),
    "fleet.toml": (load_fleet, "4 MiB"),
    "cluster.key": (lambda file: read_secret(file, "cluster key"), "4 KiB"),
}


@pytest.mark.parametrize("name", READERS)
def test_oversized_file_is_rejected_without_reading(tmp_path: Path, name: str) -> None:
    read, limit = READERS[name]
    file = tmp_path / name
    file.touch()
    os.truncate(file, HUGE)
    before = bytes_read()
    with pytest.raises(MaxwellError, match=f"larger than {limit}"):
        read(file)
    # Allow for bytes read by lazy imports.
    assert bytes_read() - before < 16 << 20


@pytest.mark.parametrize("name", [name for name in READERS if name != "x.wasm"])
def test_fifo_is_rejected_without_blocking(tmp_path: Path, name: str) -> None:
    os.mkfifo(tmp_path / name)
    with pytest.raises(MaxwellError, match="not a regular file"):
        READERS[name][0](tmp_path / name)


def test_limit_applies_to_files_reporting_zero_size(tmp_path: Path) -> None:
    """Files in procfs report a size of 0."""
    status = Path("/proc/self/status")
    assert status.stat().st_size == 0
    assert read_file(status, 1 << 20).startswith(b"Name:")
    with pytest.raises(OSError, match="larger than 8 bytes"):
        read_file(status, 8)
    (tmp_path / "file").write_bytes(b"x" * 8)
    assert read_file(tmp_path / "file", 8) == b"x" * 8


def test_module_size_limit_matches_rust_kernel() -> None:
    """Python and Rust enforce the same module size limit."""
    source = Path(__file__).parents[2] / "crates/kernel/src/module_validation.rs"
    mib = MODULE_BYTES_MAX >> 20
    assert f"MODULE_BYTES_MAX: u64 = {mib} << 20;" in source.read_text()
    assert size_text(MODULE_BYTES_MAX) == f"{mib} MiB"
