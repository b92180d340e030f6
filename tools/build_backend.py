"""PEP 517 build backend that compiles the samples and the Rust executables, then calls maturin.

Installs from a checkout, git URL or source distribution all use it, with the packages in
`build-system.requires`. The `ziglang` C compiler is required only if a sample's source changed.
"""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import TYPE_CHECKING

if sys.platform != "linux":  # Checked first, because maturin is not installed there.
    sys.exit(
        "error: Maxwell runs only on Linux\n\n"
        "hint: install it in a Linux VM or in WSL 2. A program on this machine can instead use\n"
        "a key that `maxwell grant env` prints on a remote node."
    )

import maturin
from maturin import (
    get_requires_for_build_sdist,
    prepare_metadata_for_build_editable,
    prepare_metadata_for_build_wheel,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

__all__ = [
    "build_editable",
    "build_sdist",
    "build_wheel",
    "get_requires_for_build_editable",
    "get_requires_for_build_sdist",
    "get_requires_for_build_wheel",
    "prepare_metadata_for_build_editable",
    "prepare_metadata_for_build_wheel",
]

# Suppress maturin's warning that it is not the configured backend; this module wraps it.
os.environ.setdefault("MATURIN_NO_MISSING_BUILD_BACKEND_WARNING", "1")

REPOSITORY = Path(__file__).resolve().parents[1]
GUESTS = REPOSITORY / "guests" / "build.py"
AGENT = REPOSITORY / "tools" / "build_agent.py"
SUPERVISOR = REPOSITORY / "tools" / "build_supervisor.py"
COMPILER = "ziglang>=0.17.1,<0.18"


def get_requires_for_build_wheel(config_settings: Mapping[str, object] | None = None) -> list[str]:
    """Returns maturin's build requirements, plus `ziglang` if any sample is stale."""
    stale = subprocess.run([sys.executable, str(GUESTS), "--samples-only", "--check"], check=False)
    found: list[str] = maturin.get_requires_for_build_wheel(config_settings)
    return [*found, COMPILER] if stale.returncode else found


get_requires_for_build_editable = get_requires_for_build_wheel


def build_programs() -> None:
    """Compiles any stale sample guests, the supervisor and the VM agent."""
    for arguments in ([GUESTS, "--samples-only"], [SUPERVISOR], [AGENT]):
        if status := subprocess.run([sys.executable, *arguments], check=False).returncode:
            sys.exit(status)


def build_sdist(sdist_directory: str, config_settings: Mapping[str, object] | None = None) -> str:
    """Builds the source distribution, with the complete Cargo workspace.

    Maturin removes the executables from the workspace and its lock file, because the Python module
    does not depend on them. Cargo could then not build them.
    """
    name: str = maturin.build_sdist(sdist_directory, config_settings)
    path = Path(sdist_directory, name)
    with (
        tarfile.open(fileobj=io.BytesIO(path.read_bytes())) as original,
        tarfile.open(path, "w:gz") as patched,
    ):
        for member in original:
            content = original.extractfile(member) if member.isfile() else None
            if (file := member.name.partition("/")[2]) in ("Cargo.toml", "Cargo.lock"):
                manifest = (REPOSITORY / file).read_bytes()
                member.size, content = len(manifest), io.BytesIO(manifest)
            patched.addfile(member, content)
    return name


def build_wheel(
    wheel_directory: str,
    config_settings: Mapping[str, object] | None = None,
    metadata_directory: str | None = None,
) -> str:
    """Builds the wheel, with the samples and the executables in it."""
    build_programs()
    return maturin.build_wheel(wheel_directory, config_settings, metadata_directory)


def build_editable(
    wheel_directory: str,
    config_settings: Mapping[str, object] | None = None,
    metadata_directory: str | None = None,
) -> str:
    """Builds an editable wheel after updating the source tree's samples and executables."""
    build_programs()
    return maturin.build_editable(wheel_directory, config_settings, metadata_directory)
