"""Metadata of a workload that a driver has prepared to run."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

BYTES_PER_CREDIT: Final = 64


class ModuleInfo(msgspec.Struct, frozen=True):
    """Module metadata collected during admission; mirrors `maxwell._native.ModuleInfo`."""

    module_bytes: int
    functions: int
    function_bytes_max: int
    memory_bytes_min: int
    memory_bytes_max: int | None
    has_start: bool
    imports: list[str]
    counted: list[str]
    """Names of the deallocation functions that are instrumented to count freed memory."""
    artifact_bytes: int
    cached: bool


NO_MODULE: Final = ModuleInfo(
    module_bytes=0,
    functions=0,
    function_bytes_max=0,
    memory_bytes_min=0,
    memory_bytes_max=None,
    has_start=True,
    imports=[],
    counted=[],
    artifact_bytes=0,
    cached=True,
)
"""The metadata of a workload that is not a Wasm module, and so pays no compilation fee."""


class AdmittedVm(msgspec.Struct, frozen=True):
    """The virtual machine monitor that was selected for a VM."""

    backend: str
    is_emulated: bool
    dumped_bytes: int = 0
    """The RAM that a snapshot writes and scans even if it is not resident."""


class PreparedWorkload(msgspec.Struct, frozen=True):
    """A validated and compiled module, the executable of a command, or the image of a VM."""

    path: Path
    digest: str
    """`sha256:` and hex digits."""
    artifact: Path
    info: ModuleInfo
    vm: AdmittedVm | None = None
    hidden: tuple[str, ...] = ()
    """The files with secrets that a command's sandbox must hide."""
    tests: tuple[Path, ...] | None = None
    """The tests that a confined job must not change, as found when its first process started."""

    @property
    def admission_credits(self) -> int:
        """The fee for validating and compiling the module: 1 credit per 64 bytes, rounded up."""
        return -(-self.info.module_bytes // BYTES_PER_CREDIT)


class Compiling(msgspec.Struct, frozen=True, kw_only=True):
    """Progress information for a slow compilation."""

    file: str
    """The module's file name."""
    number: int
    """The module's position among the `total` modules, starting at 1."""
    total: int
    cache: Path | None
    """The directory in which the compiled code is cached."""
