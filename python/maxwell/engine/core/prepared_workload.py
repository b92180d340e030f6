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


class Admitted(msgspec.Struct, frozen=True):
    """A validated and compiled module, or the executable of a command."""

    path: Path
    digest: str
    """`sha256:` and hex digits."""
    artifact: Path
    info: ModuleInfo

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
