"""Installs the Python that runs Maxwell in the image. Debian 13's is too old."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.images.chroot import run_in_tree
from maxwell.runtimes.vm.images.tools import run_tool

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.runtimes.vm.spec import Progress

PYTHON_VERSION: Final = f"{sys.version_info.major}.{sys.version_info.minor}"
"""That of the running Maxwell, so that its pinned dependencies and pickled functions load."""
PYTHON_PREFIX: Final = "/opt/python"
"""Not on any PATH, where its `openssl`, `zstd` and other programs would hide Debian's."""
PYTHON: Final = f"{PYTHON_PREFIX}/bin/python{PYTHON_VERSION}"


def download_python(staging: Path, progress: Progress, *, platform: str = "linux-64") -> Path:
    """Returns a new directory in `staging` with conda-forge's Python, for `PYTHON_PREFIX`."""
    progress(f"downloading Python {PYTHON_VERSION}")
    directory = staging / "python"
    argv: list[str | Path] = ["micromamba", "create", "--quiet", "--yes", "--platform", platform]
    argv += ["--root-prefix", staging / "mamba", "--prefix", directory]
    argv += ["--relocate-prefix", PYTHON_PREFIX, "--always-copy", "--no-pyc"]
    argv += ["--override-channels", "--channel", "conda-forge", f"python={PYTHON_VERSION}"]
    run_tool(
        argv,
        f"download Python {PYTHON_VERSION}",
        hint="check that micromamba can reach conda-forge, or name a mirror in ~/.condarc",
    )
    _replace_records(directory / "conda-meta")
    return directory


def install_python(directory: Path, root: Path) -> None:
    """Moves the result of `download_python` into a Debian tree."""
    prefix = directory.rename(root / PYTHON_PREFIX.lstrip("/"))
    # Trust the same authorities as Debian's programs.
    for name in ("cert.pem", "cacert.pem"):
        (prefix / "ssl" / name).unlink(missing_ok=True)
        (prefix / "ssl" / name).symlink_to("/etc/ssl/certs/ca-certificates.crt")
    # The node cannot cache bytecode, because its root is read-only.
    library = f"{PYTHON_PREFIX}/lib/python{PYTHON_VERSION}"
    run_in_tree(root, [PYTHON, "-m", "compileall", "-q", library], "compile Python's library")


def _replace_records(directory: Path) -> None:
    """Replaces micromamba's records, which have the host's paths and mirrors, with a list.

    The directory stays, because it makes a sandbox mount the whole installation.
    """
    packages = sorted(record.stem for record in directory.glob("*.json"))
    for record in directory.iterdir():
        record.unlink()
    (directory / "packages.txt").write_text("".join(f"{name}\n" for name in packages))
    (directory / "packages.txt").chmod(0o644)
