"""Converts OCI and Docker images with skopeo and umoci, without root."""

from __future__ import annotations

import re
import shutil
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from maxwell.errors import VmError
from maxwell.vm.images.erofs import pack_image
from maxwell.vm.images.import_source import Source, parse_source
from maxwell.vm.images.names import DEFAULT_NAME, require_name
from maxwell.vm.images.staging import (
    Progress,
    no_progress,
    remove_tree,
    staging_directory,
    translate_os_errors,
)
from maxwell.vm.images.store import Image, add_image
from maxwell.vm.images.tools import IMPORT_TOOLS, require_tools, require_x86_64, run_tool

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

_SKOPEO: Final = ("skopeo", "--override-os=linux", "--override-arch=amd64", "--tmpdir=.")
_Document = TypeVar("_Document")


class _Descriptor(msgspec.Struct, rename="camel"):
    digest: str
    media_type: str = ""


class _Index(msgspec.Struct):
    manifests: tuple[_Descriptor]


class _Manifest(msgspec.Struct):
    config: _Descriptor
    layers: list[_Descriptor] = []


class _RunConfig(msgspec.Struct, rename="pascal"):
    env: list[str] | None = None


class _Config(msgspec.Struct):
    architecture: str = "unknown"
    os: str = "unknown"
    config: _RunConfig | None = None


def import_image(
    text: str,
    names: Sequence[str] = (),
    *,
    insecure: bool = False,
    progress: Progress = no_progress,
) -> Image:
    """Imports an image from a file, a directory or a registry.

    Args:
        text: the source; see `parse_source`.
        names: replace the names that the source suggests.
        insecure: allows HTTP and unverified certificates, as is the default for loopback.

    Raises:
        VmError: MX2101 if a tool is missing, MX2104 if the import fails.
    """
    require_x86_64()
    action = f"import {text}"
    names = [require_name(name) for name in names]
    with translate_os_errors(action):
        source = parse_source(text)
        # Only an explicit name replaces the image that every VM uses by default.
        names = names or [name for name in source.names if name != DEFAULT_NAME]
        with staging_directory() as staging:
            if source.transport == "maxwell" and source.path is not None:
                progress("Copying the image")
                shutil.copyfile(source.path, staging / "image")
            else:
                _convert(source, staging, action, insecure=insecure, progress=progress)
            return add_image(staging / "image", names=names)


def _convert(
    source: Source, staging: Path, action: str, *, insecure: bool, progress: Progress
) -> None:
    require_tools(IMPORT_TOOLS, action)
    progress(f"Pulling {source.reference}" if source.path is None else "Reading the image")
    options = ["--dest-oci-accept-uncompressed-layers"]
    if insecure or source.is_loopback_registry:
        options.append("--src-tls-verify=false")
    _copy(_skopeo_source(source, staging), "layout", options, staging, action, _hint(source))
    layout = staging / "layout"
    (entry,) = _read_json(layout / "index.json", _Index, action).manifests
    manifest = _read_json(_blob_path(layout, entry), _Manifest, action)
    config = _read_json(_blob_path(layout, manifest.config), _Config, action)
    if (config.os, config.architecture) != ("linux", "amd64"):
        raise VmError(
            f"cannot {action}: the image is for {config.os}/{config.architecture}, but VMs run "
            "linux/amd64",
            code="MX2104",
            hint="build or pull it with `--platform linux/amd64`",
        )
    progress(f"Unpacking {len(manifest.layers)} layer{'' if len(manifest.layers) == 1 else 's'}")
    if any(layer.media_type.endswith("+zstd") for layer in manifest.layers):
        # umoci reads zstd only since 0.5.
        _copy("oci:layout:image", "gzip", ["--dest-compress-format=gzip"], staging, action)
        remove_tree(layout)
        layout = staging / "gzip"
    unpack = ["umoci", "raw", "unpack", "--rootless", "--image", f"{layout.name}:image", "root"]
    run_tool(unpack, action, cwd=staging, environ={"TMPDIR": str(staging)})
    remove_tree(layout)
    pack_image(staging / "root", staging / "image", _environment(config), progress)


def _copy(
    source: str,
    layout: str,
    options: Sequence[str],
    staging: Path,
    action: str,
    hint: str | None = None,
) -> None:
    argv = [*_SKOPEO, "copy", "--quiet", "--remove-signatures", *options]
    run_tool([*argv, source, f"oci:{layout}:image"], action, cwd=staging, hint=hint)


def _skopeo_source(source: Source, staging: Path) -> str:
    if source.path is None:
        return (
            f"{source.transport}:{'//' if source.transport == 'docker' else ''}{source.reference}"
        )
    # skopeo cannot name a path that contains a colon.
    (staging / "source").symlink_to(source.path.absolute())
    return f"{source.transport}:source{':' if source.reference else ''}{source.reference}"


def _hint(source: Source) -> str:
    if source.path is not None:
        return f"if it contains several images, select one with `{source.transport}:PATH:NAME`"
    return "check the name; a private image needs `skopeo login`, and plain HTTP needs --insecure"


def _blob_path(layout: Path, descriptor: _Descriptor) -> Path:
    algorithm, _, digits = descriptor.digest.partition(":")
    return layout / "blobs" / re.sub(r"\W", "", algorithm) / re.sub(r"\W", "", digits)


def _read_json(path: Path, type_: type[_Document], action: str) -> _Document:
    try:
        return msgspec.json.decode(path.read_bytes(), type=type_)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise VmError(
            f"cannot {action}: the image's metadata is invalid: {error}",
            code="MX2104",
            hint="check that it is a container image, with `skopeo inspect`",
        ) from None


def _environment(config: _Config) -> dict[str, str]:
    entries = (config.config and config.config.env) or []
    pairs = (entry.partition("=") for entry in entries if "\0" not in entry)
    return {name: value for name, separator, value in pairs if name and separator}
