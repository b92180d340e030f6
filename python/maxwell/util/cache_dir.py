"""Locates and creates Maxwell's cache directory."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Mapping


CACHE_VARIABLE: Final = "MAXWELL_CACHE_DIR"


def cache_dir(environ: Mapping[str, str]) -> Path:
    """Returns Maxwell's cache directory.

    In order of precedence: `$MAXWELL_CACHE_DIR`, which may be relative; `.cache/maxwell` in a
    source checkout, where `make` prepares the example inputs; the user's cache directory.
    """
    configured = environ.get(CACHE_VARIABLE, "")
    if configured:
        return Path(configured).absolute()
    checkout = _checkout()
    if checkout is not None:
        return checkout / ".cache" / "maxwell"
    import platformdirs

    return Path(platformdirs.user_cache_dir("maxwell"))


def make_cache(directory: Path) -> None:
    """Creates a cache directory and checks that it is writable.

    Raises:
        ConfigError: MX1017 if it is not writable.
    """
    import tempfile

    try:
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=directory):
            pass
    except OSError as error:
        raise ConfigError(
            f"failed to write to cache directory {directory}: {error.strerror}",
            code="MX1017",
            hint=f"set {CACHE_VARIABLE} to a writable directory",
        ) from error


@cache
def _checkout() -> Path | None:
    """Returns the root of the source checkout, or None if Maxwell is an installed package."""
    directory = Path(__file__).resolve().parents[3]
    markers = (
        directory / "Makefile",
        directory / "tools" / "prepare_fleet.py",
        directory / "Cargo.toml",
    )
    return directory if all(file.is_file() for file in markers) else None
