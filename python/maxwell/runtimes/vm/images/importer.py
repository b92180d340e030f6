"""Converts OCI and Docker images with skopeo and umoci, without root."""

from __future__ import annotations

import gzip
import os
import re
import shutil
import tarfile
import zlib
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.delta import copy_whole
from maxwell.runtimes.vm.images.download import SKOPEO
from maxwell.runtimes.vm.images.erofs import pack_image
from maxwell.runtimes.vm.images.image_file import ImageConfig
from maxwell.runtimes.vm.images.import_source import Source, parse_source
from maxwell.runtimes.vm.images.layer_attributes import LayerAttributes
from maxwell.runtimes.vm.images.names import DEFAULT_NAME, require_name
from maxwell.runtimes.vm.images.registry import Descriptor, Index, pull
from maxwell.runtimes.vm.images.staging import (
    disk_full_error,
    no_progress,
    staging_directory,
    translate_os_errors,
)
from maxwell.runtimes.vm.images.store import Image, add_image
from maxwell.runtimes.vm.images.tools import IMPORT_TOOLS, require_tools, require_x86_64, run_tool
from maxwell.runtimes.vm.protocol import printable
from maxwell.util.file_trees.archive.directory_walk import remove_tree

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Sequence
    from pathlib import Path

    from maxwell.runtimes.vm.images.staging import Turn
    from maxwell.runtimes.vm.spec import Progress

_GZIP_MAGIC: Final = b"\x1f\x8b"
_Text = Annotated[str, msgspec.Meta(pattern=r"^[^\x00]*$")]


class _Healthcheck(msgspec.Struct, rename="pascal"):
    test: list[str] | None = None


class RunConfig(msgspec.Struct, rename="pascal"):
    """The settings that affect a running container. Docker writes null for an empty one."""

    env: list[str] | None = None
    entrypoint: tuple[_Text, ...] | None = None
    cmd: tuple[_Text, ...] | None = None
    user: _Text | None = None
    working_dir: _Text | None = None
    exposed_ports: dict[str, object] | None = None
    volumes: dict[str, object] | None = None
    stop_signal: str | None = None
    healthcheck: _Healthcheck | None = None

    def environment(self) -> dict[str, str]:
        pairs = (entry.partition("=") for entry in self.env or [] if "\0" not in entry)
        return {name: value for name, separator, value in pairs if name and separator}

    def image_config(self, file_losses: Iterable[str]) -> ImageConfig:
        unapplied: list[str] = []
        if self.exposed_ports:
            unapplied.append(f"EXPOSE {' '.join(sorted(self.exposed_ports))}")
        if self.volumes:
            unapplied.append(f"VOLUME {' '.join(sorted(self.volumes))} (discarded on exit)")
        if (self.stop_signal or "15").upper() not in {"15", "TERM", "SIGTERM"}:
            unapplied.append(f"STOPSIGNAL {self.stop_signal} (SIGTERM is sent)")
        if self.healthcheck and self.healthcheck.test not in (None, [], ["NONE"]):
            unapplied.append("HEALTHCHECK")
        unapplied += file_losses
        return ImageConfig(
            # `ENTRYPOINT [""]` clears the base image's entry point.
            entrypoint=() if self.entrypoint == ("",) else self.entrypoint or (),
            cmd=self.cmd or (),
            user=self.user or "",
            workdir=self.working_dir or "",
            unapplied=tuple(printable(text.encode(errors="replace")) for text in unapplied),
        )


class _Manifest(msgspec.Struct):
    config: Descriptor
    layers: list[Descriptor] = []


class _Config(msgspec.Struct):
    architecture: str = "unknown"
    os: str = "unknown"
    config: RunConfig | None = None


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
                progress("copying the image")
                _copy_image(source.path, staging / "image", action)
            else:
                _convert(source, staging, action, insecure=insecure, progress=progress)
            return add_image(staging / "image", names=names)


@contextmanager
def staged_pull(
    reference: str, progress: Progress, turn: Turn | None = None
) -> Generator[tuple[Path, str]]:
    """Yields a registry's image as a file for `add_image`, and its digest in the registry.

    See `pull` for `turn`.
    """
    require_x86_64()
    action = f"import {reference}"
    source = parse_source(f"docker://{reference.removeprefix('docker://')}")
    with translate_os_errors(action), staging_directory() as staging:
        digest = _convert(source, staging, action, insecure=False, progress=progress, turn=turn)
        remove_tree(staging / "root")
        yield staging / "image", digest


def _copy_image(path: Path, target: Path, action: str) -> None:
    try:
        copy_whole(path, target)
    except FileNotFoundError as error:
        raise VmError(
            f"cannot {action}: it needs its base image, {error.filename}",
            code="MX2104",
            hint="copy that file too, from the directory that the image came from",
        ) from None


def _convert(
    source: Source,
    staging: Path,
    action: str,
    *,
    insecure: bool,
    progress: Progress,
    turn: Turn | None = None,
) -> str:
    """Writes `staging/image`, and returns its digest in the registry if it is from one."""
    require_tools(IMPORT_TOOLS, action)
    pulled = staging / "pulled"
    if source.transport == "docker":
        is_verified = not (insecure or source.is_loopback_registry)
        digest = pull(
            source.reference, pulled, is_verified=is_verified, progress=progress, turn=turn
        )
        name = f"dir:{pulled.name}"
    else:
        progress("reading the image")
        digest, name = "", _skopeo_source(source, staging)
    # Older versions of umoci cannot read zstd layers. Layers that are already gzip are not changed.
    copy = [*SKOPEO, "copy", "--quiet", "--remove-signatures"]
    copy += ["--dest-compress-format=gzip", "--dest-compress-level=1"]
    run_tool([*copy, name, "oci:layout:image"], action, cwd=staging, hint=_hint(source))
    original = _original_settings(name, staging, action)
    remove_tree(pulled)
    (staging / "source").unlink(missing_ok=True)
    layout = staging / "layout"
    (entry,) = _read_json(layout / "index.json", Index, action).manifests
    manifest = _read_json(_blob_path(layout, entry), _Manifest, action)
    config = _read_json(_blob_path(layout, manifest.config), _Config, action)
    if (config.os, config.architecture) != ("linux", "amd64"):
        raise VmError(
            f"cannot {action}: the image is for {config.os}/{config.architecture}, but VMs run "
            "linux/amd64",
            code="MX2104",
            hint="build or pull it with `--platform linux/amd64`",
        )
    progress(f"unpacking {len(manifest.layers)} layer{'' if len(manifest.layers) == 1 else 's'}")
    layers = [_blob_path(layout, layer) for layer in manifest.layers]
    unpack_layout(staging, layers, action)
    progress("reading the files' owners")
    attributes = read_attributes(layers, action)
    remove_tree(layout)
    settings = config.config or RunConfig()
    settings.healthcheck = settings.healthcheck or original.healthcheck
    image_config = settings.image_config(attributes.describe_losses())
    pack_image(staging / "root", staging / "image", settings.environment(), image_config, progress)
    attributes.apply(staging / "image")
    return digest


def unpack_layout(staging: Path, layers: Sequence[Path], action: str) -> None:
    """Unpacks the OCI layout `staging/layout`, which has `layers`, into `staging/root`."""
    unpack = ["umoci", "raw", "unpack", "--rootless", "--image", "layout:image", "root"]
    try:
        run_tool(unpack, action, cwd=staging, environ={"TMPDIR": str(staging)})
    except VmError:
        # umoci 0.4 deletes its output after a write error, and may crash before it reports it.
        size = sum(map(_gzip_size, layers))
        if size > shutil.disk_usage(staging).free:
            raise disk_full_error(action) from None
        raise


def _original_settings(name: str, staging: Path, action: str) -> RunConfig:
    """Reads the source's settings. Converting a Docker image to OCI drops its HEALTHCHECK."""
    argv = [*SKOPEO, "inspect", "--config", "--raw"]
    output = "".join(run_tool([*argv, name], action, cwd=staging, check=False))
    with suppress(msgspec.DecodeError, RecursionError):
        return msgspec.json.decode(output, type=_Config).config or RunConfig()
    return RunConfig()


def read_attributes(layers: Sequence[Path], action: str) -> LayerAttributes:
    attributes = LayerAttributes()
    for number, layer in enumerate(layers, 1):
        try:
            attributes.add_layer(layer)
        except (tarfile.TarError, EOFError, ValueError, zlib.error) as error:
            raise VmError(
                f"cannot {action}: layer {number} is invalid: {error}",
                code="MX2104",
                hint="build or save the image again",
            ) from None
    return attributes


def _skopeo_source(source: Source, staging: Path) -> str:
    if source.path is None:
        return f"{source.transport}:{source.reference}"
    # skopeo cannot name a path that contains a colon.
    (staging / "source").symlink_to(source.path.absolute())
    if source.path.is_file():
        _decompress(source.path, staging / "source")
    return f"{source.transport}:source{':' if source.reference else ''}{source.reference}"


def _decompress(archive: Path, link: Path) -> None:
    """Replaces a link to a gzip file with its content. skopeo 1.9 misreads such archives."""
    with archive.open("rb") as file:
        if file.read(2) != _GZIP_MAGIC:
            return
    link.unlink()
    try:
        with gzip.open(archive) as compressed, link.open("xb") as output:
            shutil.copyfileobj(compressed, output)
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise VmError(
            f"cannot import {archive}: {error}", code="MX2104", hint="save the image again"
        ) from None


def _gzip_size(path: Path) -> int:
    """Returns a lower bound of a file's uncompressed size."""
    with suppress(OSError), path.open("rb") as file:
        if file.read(2) == _GZIP_MAGIC:
            file.seek(-4, os.SEEK_END)
            return int.from_bytes(file.read(), "little")
    return 0


def _hint(source: Source) -> str:
    if source.path is not None:
        return f"if it contains several images, select one with `{source.transport}:PATH:NAME`"
    return "check the name, and that it is a container image"


def _blob_path(layout: Path, descriptor: Descriptor) -> Path:
    algorithm, _, digits = descriptor.digest.partition(":")
    return layout / "blobs" / re.sub(r"\W", "", algorithm) / re.sub(r"\W", "", digits)


def _read_json[Document](path: Path, type_: type[Document], action: str) -> Document:
    try:
        return msgspec.json.decode(path.read_bytes(), type=type_)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise VmError(
            f"cannot {action}: the image's metadata is invalid: {error}",
            code="MX2104",
            hint="check that it is a container image, with `skopeo inspect`",
        ) from None
