"""Identifies the source of `maxwell image import`."""

from __future__ import annotations

import ipaddress
import lzma
import os
import re
import tarfile
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.image_file import read_metadata
from maxwell.runtimes.vm.images.names import parse_name

_FILE_TRANSPORTS: Final = ("docker-archive", "oci-archive", "oci", "dir")
_LOCAL_STORES: Final = ("docker-daemon", "containers-storage")
_ARCHIVE_SUFFIX: Final = re.compile(r"\.(tar(\.\w+)?|tgz|oci|erofs)$")
_INDEX_BYTES_MAX: Final = 1 << 20
_HINT: Final = (
    "give a registry reference such as `python:3-slim`, a file from `docker save`, or an OCI "
    "archive or layout"
)


class Source(msgspec.Struct, frozen=True, kw_only=True):
    """Where an image comes from."""

    transport: str
    """One of skopeo's transports, or `maxwell` for an image file from another store."""
    path: Path | None = None
    reference: str = ""
    """The image in the registry, or in `path` if that contains several."""
    names: tuple[str, ...] = ()
    """The names that the image gets by default."""

    @property
    def is_loopback_registry(self) -> bool:
        host, separator, _ = self.reference.partition("/")
        if self.transport != "docker" or not separator:
            return False
        host = host.partition(":")[0]
        with suppress(ValueError):
            return ipaddress.ip_address(host).is_loopback
        return host == "localhost"


class _DockerManifest(msgspec.Struct):
    tags: list[str] | None = msgspec.field(default=None, name="RepoTags")


class _Descriptor(msgspec.Struct):
    annotations: dict[str, str] = {}


class _OciIndex(msgspec.Struct):
    manifests: list[_Descriptor]


def parse_source(text: str) -> Source:
    """Interprets a path, a registry reference or a `TRANSPORT:REFERENCE` of skopeo.

    Raises:
        VmError: MX2104 if the text is none of them.
    """
    transport, separator, rest = text.partition(":")
    if text.startswith("docker://"):
        return _registry_source(text.removeprefix("docker://"))
    if separator and transport in _LOCAL_STORES:
        return Source(transport=transport, reference=rest, names=_valid_names([rest]))
    if separator and transport in _FILE_TRANSPORTS:
        path, _, reference = rest.partition(":")
        if not os.path.exists(path):
            raise _invalid(path, "no such file or directory")
        found = _detect(Path(path))
        names = found.names if found and not reference else ()
        if transport == "docker-archive" or ":" in reference:
            names = _valid_names([reference]) or names
        names = names or _name_from_path(Path(path), reference)
        return Source(transport=transport, path=Path(path), reference=reference, names=names)
    if os.path.exists(text) and (found := _detect(Path(text))):
        return msgspec.structs.replace(found, names=found.names or _name_from_path(Path(text)))
    # A bare word such as `python` is a registry reference even if a directory has that name.
    if text.startswith(("/", ".", "~")) or _ARCHIVE_SUFFIX.search(text) or os.path.isfile(text):
        exists = os.path.exists(text)
        raise _invalid(text, "not a container image" if exists else "no such file or directory")
    return _registry_source(text)


def _registry_source(text: str) -> Source:
    name, separator, digest = text.partition("@")
    if parse_name(name) is None or (separator and not re.fullmatch(r"sha256:[0-9a-f]{64}", digest)):
        raise _invalid(text, "not a file or a valid registry reference")
    if not separator:
        return Source(transport="docker", reference=text, names=_valid_names([name]))
    # skopeo rejects a tag together with a digest.
    repository = re.sub(r":[^/:]+$", "", name)
    name = name if name != repository else f"{repository}:{digest[7:19]}"
    return Source(
        transport="docker", reference=f"{repository}@{digest}", names=_valid_names([name])
    )


def _detect(path: Path) -> Source | None:
    """Recognizes a file or directory by its contents."""
    if path.is_dir():
        if not (path / "oci-layout").is_file() or not (path / "index.json").is_file():
            return None
        with (path / "index.json").open("rb") as file:
            return Source(transport="oci", path=path, names=_oci_names(file.read(_INDEX_BYTES_MAX)))
    if not path.is_file():
        return None
    if read_metadata(path) is not None:
        return Source(transport="maxwell", path=path)
    indexes = _read_indexes(path)
    # Docker 25 and later write both formats, but only this one has the image's full name.
    if "manifest.json" in indexes:
        names = _docker_names(indexes["manifest.json"])
        return Source(transport="docker-archive", path=path, names=names)
    if "index.json" in indexes:
        return Source(transport="oci-archive", path=path, names=_oci_names(indexes["index.json"]))
    return None


def _read_indexes(path: Path) -> dict[str, bytes]:
    indexes: dict[str, bytes] = {}
    errors = (tarfile.TarError, EOFError, OSError, ValueError, zlib.error, lzma.LZMAError)
    with suppress(*errors), tarfile.open(path) as archive:
        for member in archive:
            name = member.name.removeprefix("./")
            is_index = name in ("manifest.json", "index.json") and member.isfile()
            if is_index and (file := archive.extractfile(member)):
                indexes[name] = file.read(_INDEX_BYTES_MAX)
    return indexes


def _docker_names(data: bytes) -> tuple[str, ...]:
    with suppress(msgspec.DecodeError, ValueError, RecursionError):
        (manifest,) = msgspec.json.decode(data, type=list[_DockerManifest])
        return _valid_names(manifest.tags or [])
    return ()


def _oci_names(data: bytes) -> tuple[str, ...]:
    with suppress(msgspec.DecodeError, ValueError, RecursionError):
        (manifest,) = msgspec.json.decode(data, type=_OciIndex).manifests
        keys = ("io.containerd.image.name", "org.opencontainers.image.ref.name")
        # An annotation without a colon is only a tag.
        return _valid_names([x for key in keys if ":" in (x := manifest.annotations.get(key, ""))])
    return ()


def _name_from_path(path: Path, tag: str = "") -> tuple[str, ...]:
    stem = _ARCHIVE_SUFFIX.sub("", path.resolve().name).lower()
    return _valid_names([f"{stem}:{tag or 'latest'}"])


def _valid_names(names: list[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(filter(None, map(parse_name, names))))


def _invalid(text: str, reason: str) -> VmError:
    return VmError(f"cannot import {text}: {reason}", code="MX2104", hint=_HINT)
