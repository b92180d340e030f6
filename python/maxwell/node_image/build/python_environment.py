"""Installs the running Maxwell and its dependencies into the image's virtual environment."""

from __future__ import annotations

import re
import shutil
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError, choices_hint
from maxwell.node_image.build.cache import cached_stage
from maxwell.node_image.build.interpreter import PYTHON
from maxwell.runtimes.vm.images.chroot import run_in_tree
from maxwell.runtimes.vm.images.pip import pip_install
from maxwell.util.install_hints import DISTRIBUTION

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.runtimes.vm.spec import Progress

PREFIX: Final = "/opt/maxwell"
_PACKAGE: Final = Path(__file__).parents[2]
_REQUIREMENT: Final = re.compile(r"([\w.-]+)[^;]*")
_EXTRA: Final = re.compile(r"""extra\s*==\s*['"]([\w.-]+)""")
_LAUNCHER: Final = f"""#!{PREFIX}/bin/python
import sys

from maxwell.cli import main

sys.exit(main())
"""


def requirements(extras: Sequence[str]) -> list[str]:
    """Returns Maxwell's dependencies, pinned to the installed versions where there are any."""
    known = metadata.metadata(DISTRIBUTION).get_all("Provides-Extra") or []
    for extra in extras:
        if extra not in known:
            raise ConfigError(
                f"invalid --extra: {extra!r}", code="MX1001", hint=choices_hint(extra, known)
            )
    found: set[str] = set()
    for line in metadata.requires(DISTRIBUTION) or []:
        extra, match = _EXTRA.search(line), _REQUIREMENT.match(line)
        if match and (extra is None or extra[1] in ("cluster", *extras)):
            try:
                # The index does not have local versions such as 1.0+dfsg.
                found.add(f"{match[1]}=={metadata.version(match[1]).partition('+')[0]}")
            except metadata.PackageNotFoundError:
                found.add(match[0].strip())
    return sorted(found)


def dependency_environment(packages: Path, pins: Sequence[str], progress: Progress) -> Path:
    """Returns a cached virtual environment without Maxwell, for use at `PREFIX`."""
    root = packages / "root"

    def build(result: Path) -> None:
        run_in_tree(
            root,
            [PYTHON, "-m", "venv", PREFIX],
            "create a virtual environment",
            read_only=True,
            options=["--bind", result, PREFIX, "--tmpfs", "/tmp"],  # noqa: S108
        )
        pip_install(root, pins, [], progress, environment=(result, PREFIX))

    return cached_stage("python", [packages.name, *pins], build, progress)


def install_maxwell(root: Path, progress: Progress) -> None:
    """Copies the running package into the tree's environment, compiles it and imports it."""
    progress("installing Maxwell")
    environment = root / PREFIX.lstrip("/")
    site = next(environment.glob("lib/python3*/site-packages"))
    # In a checkout, the manual and the examples are symbolic links.
    shutil.copytree(
        _PACKAGE,
        site / "maxwell",
        ignore=shutil.ignore_patterns("__pycache__", "_build", ".*"),
        copy_function=_copy_world_readable,
        ignore_dangling_symlinks=True,
    )
    for directory in (site / "maxwell").glob("**/"):
        directory.chmod(0o755)
    distribution = metadata.distribution(DISTRIBUTION)
    info = site / f"{DISTRIBUTION.replace('-', '_')}-{distribution.version}.dist-info"
    info.mkdir()
    info.chmod(0o755)
    (info / "METADATA").write_text(distribution.read_text("METADATA") or "", encoding="utf-8")
    (info / "METADATA").chmod(0o644)
    (environment / "bin/maxwell").write_text(_LAUNCHER)
    (environment / "bin/maxwell").chmod(0o755)
    (root / "usr/local/bin/maxwell").symlink_to(f"{PREFIX}/bin/maxwell")
    python = f"{PREFIX}/bin/python"
    package = f"/{site.relative_to(root)}/maxwell"
    run_in_tree(root, [python, "-m", "compileall", "-q", package], "compile Maxwell")
    run_in_tree(
        root,
        [python, "-B", "-c", "import maxwell._native"],
        "load Maxwell's native module in the image",
        hint="build the image with a Maxwell that was compiled for glibc 2.41 or older",
    )


def _copy_world_readable(source: str, target: str) -> None:
    shutil.copy2(source, target)
    Path(target).chmod(0o755 if Path(source).stat().st_mode & 0o100 else 0o644)
