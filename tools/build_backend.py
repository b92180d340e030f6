"""PEP 517 build backend that rebuilds stale sample guests and delegates to maturin.

Installs from a checkout, git URL or source distribution all use it, with the packages in
`build-system.requires`. The `ziglang` C compiler is required only if a sample's source changed.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import maturin
from maturin import (
    build_sdist,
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

GUESTS = Path(__file__).resolve().parents[1] / "guests" / "build.py"
COMPILER = "ziglang>=0.17.1,<0.18"


def get_requires_for_build_wheel(config_settings: Mapping[str, object] | None = None) -> list[str]:
    """Returns maturin's build requirements, plus `ziglang` if any sample is stale."""
    stale = subprocess.run([sys.executable, str(GUESTS), "--samples-only", "--check"], check=False)
    found: list[str] = maturin.get_requires_for_build_wheel(config_settings)
    return [*found, COMPILER] if stale.returncode else found


get_requires_for_build_editable = get_requires_for_build_wheel


def build_samples() -> None:
    """Compiles any stale sample guests."""
    done = subprocess.run([sys.executable, str(GUESTS), "--samples-only"], check=False)
    if done.returncode != 0:
        sys.exit(done.returncode)


def build_wheel(
    wheel_directory: str,
    config_settings: Mapping[str, object] | None = None,
    metadata_directory: str | None = None,
) -> str:
    """Builds the wheel, with the samples in it."""
    build_samples()
    return maturin.build_wheel(wheel_directory, config_settings, metadata_directory)


def build_editable(
    wheel_directory: str,
    config_settings: Mapping[str, object] | None = None,
    metadata_directory: str | None = None,
) -> str:
    """Builds an editable wheel after updating the samples in the source tree."""
    build_samples()
    return maturin.build_editable(wheel_directory, config_settings, metadata_directory)
