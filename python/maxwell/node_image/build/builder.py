"""Builds, updates and exports node images."""

from __future__ import annotations

import shutil
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.errors import VmError
from maxwell.node_image.build import disk
from maxwell.node_image.build.config_files import TEMPLATE, read_config_files
from maxwell.node_image.build.output import locked_image, output_errors, resolve_output
from maxwell.node_image.build.partitions import STATE_LABEL, read_partitions
from maxwell.node_image.build.python_environment import requirements
from maxwell.node_image.build.root import ROOT_NAME, build_root
from maxwell.runtimes.vm.images.boot_files import require_agent
from maxwell.runtimes.vm.images.build import check_build
from maxwell.runtimes.vm.images.staging import no_progress, staging_directory, translate_os_errors
from maxwell.runtimes.vm.images.tools import require_x86_64
from maxwell.units import format_bytes

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from maxwell.node_image.build.root import RootFiles
    from maxwell.runtimes.vm.spec import Progress

TOOLS: Final = ("mmdebstrap", "micromamba", "mkfs.vfat", "mcopy")
"""Needed in addition to the tools that build a microVM image."""
_FREE_BYTES_MIN: Final = disk.GIB
"""About the size of the smallest root. With less space, a build fails before any download."""


class Contents(msgspec.Struct, frozen=True, kw_only=True):
    """Selects what the root contains besides Maxwell."""

    packages: tuple[str, ...] = ()
    """Additional Debian packages."""
    extras: tuple[str, ...] = ()
    """Maxwell's optional dependencies, in addition to `cluster`."""
    refresh: bool = False
    """Whether to download current packages instead of using the cached ones."""


def build_node_image(
    output: Path,
    contents: Contents = Contents(),  # noqa: B008 - frozen
    *,
    existing: Literal["refuse", "update", "overwrite"] = "refuse",
    size_bytes: int | None = None,
    config: Path | None = None,
    progress: Progress = no_progress,
) -> None:
    """Writes a bootable image. On any failure, an existing image is unchanged.

    Args:
        existing: what to do with an existing file. `update` keeps its state and configuration.
        config: the file to use as maxwell.toml. By default, a new image gets a template.

    Raises:
        VmError: MX2101 if a tool is missing, MX2104 if one fails, or MX2210 to MX2213.
    """
    path = resolve_output(output)
    keeps_config = existing == "update" and config is None
    config_files = {} if keeps_config else read_config_files(config or TEMPLATE)
    with locked_image(path) if path.exists() else nullcontext() as image:
        if existing == "update":
            if image is None:
                raise VmError(
                    f"cannot update {output}: it does not exist",
                    code="MX2211",
                    hint="omit --update to build a new image",
                )
            disk.check_updatable(output, image, size_bytes)
        elif image is not None and existing == "refuse":
            raise _exists_error(output, has_state=STATE_LABEL in read_partitions(image))
        else:
            disk.plan_sizes(_FREE_BYTES_MIN, size_bytes)  # Rejects a small size before the build.
        with _built_root(path.parent, contents, progress) as (files, staging):
            progress(f"writing {output}")
            if existing == "update" and image is not None:
                disk.update_image(
                    path, image, files, staging, size_bytes=size_bytes, config=config_files
                )
            elif existing == "refuse" and path.exists():  # It appeared during the build.
                raise _exists_error(output, has_state=False)
            else:
                disk.write_image(path, files, staging, size_bytes=size_bytes, config=config_files)


def export_node_root(directory: Path, contents: Contents, progress: Progress = no_progress) -> None:
    """Writes the files that replace the root of a real disk. Overwrites only an earlier export."""
    if directory.is_dir():
        parent = resolve_output(directory / ROOT_NAME).parent
        # In the root of a system, the export would replace that system's boot loader.
        if (directory / "boot").exists() and not (directory / ROOT_NAME).exists():
            raise VmError(
                f"cannot export to {directory}: {directory / 'boot'} is not from an earlier export",
                code="MX2211",
                hint="give a new or empty directory",
            )
    else:
        parent = resolve_output(directory).parent
        if directory.exists():
            raise VmError(
                f"cannot export to {directory}: it is not a directory",
                code="MX2210",
                hint="give a new or empty directory",
            )
    with _built_root(parent, contents, progress) as (files, _):
        progress(f"writing {directory}")
        disk.export_root(directory, files)


@contextmanager
def _built_root(
    destination: Path, contents: Contents, progress: Progress
) -> Generator[tuple[RootFiles, Path]]:
    require_x86_64("the node image", "run `maxwell up` as a systemd service instead")
    pins = requirements(contents.extras)
    check_build(contents.packages, TOOLS)
    require_agent()
    with output_errors(destination):
        free_bytes = shutil.disk_usage(destination).free
    if free_bytes < _FREE_BYTES_MIN:
        raise VmError(
            f"cannot build a node image: {destination} has only {format_bytes(free_bytes)} free",
            code="MX2210",
            hint="free at least 2 GiB, or choose another disk",
        )
    with translate_os_errors("build the node image"), staging_directory() as staging:
        files = build_root(
            staging,
            packages=contents.packages,
            requirements=pins,
            refresh=contents.refresh,
            progress=progress,
        )
        yield files, staging


def _exists_error(output: Path, *, has_state: bool) -> VmError:
    return VmError(
        f"{output} already exists" + (" and holds a node's keys and accounts" if has_state else ""),
        code="MX2211",
        hint="--update replaces the system and keeps the state and maxwell.toml; --force erases "
        "everything in the file",
    )
