"""Builds small images, kernels, packages and container archives."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import lzma
import os
import re
import struct
import subprocess
import tarfile
from collections.abc import Iterable, Sequence
from pathlib import Path

from maxwell.runtimes.vm.images.image_file import Metadata, append_metadata
from maxwell.runtimes.vm.images.kernel import MODULES
from maxwell.runtimes.vm.images.store import Image, add_image

ELF = b"\x7fELF kernel"
Member = tuple[str, int, bytes | str | None] | tuple[str, int, bytes | str | None, dict]
"""A name, a mode, a file's content, a link's target or None for a directory, and other fields."""


def image_file(path: Path, content: bytes = b"root", **env: str) -> Path:
    path.write_bytes(content)
    append_metadata(path, Metadata(env=env))
    return path


def stored_image(*names: str, content: bytes = b"root") -> Image:
    return add_image(image_file(Path(os.urandom(8).hex()), content), names=names)


def corrupt(path: Path) -> None:
    path.chmod(0o644)
    with path.open("r+b") as file:
        file.write(b"X")


def debris(store: Path) -> list[Path]:
    return list(store.glob("staging/*"))


def bzimage(elf: bytes = ELF, compression: str = "xz") -> bytes:
    payload = gzip.compress(elf)
    if compression == "xz":
        payload = lzma.compress(elf, preset=0) + struct.pack("<I", len(elf))
    header = bytearray(1024)
    header[0x1F1], header[0x202:0x206] = 1, b"HdrS"
    struct.pack_into("<II", header, 0x248, 16, len(payload))
    return bytes(header) + bytes(16) + payload + b"decompressor"


def module(depends: str = "") -> bytes:
    return b"\x7fELF\0depends=" + depends.encode() + b"\0"


def kernel_tree(root: Path, elf: bytes = ELF) -> Path:
    """Writes a kernel in Debian 12's layout, in which only erofs and its dependency are modules."""
    modules = root / "lib/modules/6.12"
    (modules / "kernel").mkdir(parents=True, exist_ok=True)
    (root / "boot").mkdir(exist_ok=True)
    (root / "boot/vmlinuz-6.12").write_bytes(bzimage(elf))
    (modules / "kernel/erofs.ko.xz").write_bytes(lzma.compress(module("lz4-lib"), preset=0))
    (modules / "kernel/lz4-lib.ko").write_bytes(module())
    (modules / "kernel/unused.ko").write_bytes(module())
    built_in = [f"kernel/{name}.ko\n" for name in MODULES if name != "erofs"]
    (modules / "modules.builtin").write_text("".join(built_in))
    return root


def debian_package(repository: Path, name: str, tree: Path, depends: str = "") -> Path:
    (tree / "DEBIAN").mkdir(parents=True, mode=0o755)
    control = f"Package: {name}\nVersion: 1\nArchitecture: amd64\nMaintainer: t\nDescription: t\n"
    (tree / "DEBIAN/control").write_text(control + (f"Depends: {depends}\n" if depends else ""))
    repository.mkdir(exist_ok=True)
    path = repository / f"{name}_1_amd64.deb"
    subprocess.run(["dpkg-deb", "-Znone", "--build", tree, path], check=True, capture_output=True)
    return path


def write_package_index(repository: Path) -> None:
    """Makes a directory of packages a flat apt repository."""
    entries = []
    for path in sorted(repository.glob("*.deb")):
        path = path.rename(path.with_name(path.name.replace("%", "")))
        control = subprocess.check_output(["dpkg-deb", "--field", path], text=True)
        data = path.read_bytes()
        digest = hashlib.sha256(data).hexdigest()
        entries.append(f"{control}Filename: ./{path.name}\nSize: {len(data)}\nSHA256: {digest}\n")
    (repository / "Packages").write_text("\n".join(entries))


def tar(members: Iterable[Member]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, mode, content, *fields in members:
            info = tarfile.TarInfo(name)
            info.mode, info.mtime, info.uid = mode, 1_700_000_000, 1234
            if isinstance(content, bytes):
                info.size = len(content)
            else:
                info.type = tarfile.DIRTYPE if content is None else tarfile.SYMTYPE
                info.linkname = content or ""
            for key, value in dict(*fields).items():
                setattr(info, key, value)
            archive.addfile(info, io.BytesIO(content) if isinstance(content, bytes) else None)
    return buffer.getvalue()


def docker_archive(
    path: Path,
    layers: Sequence[Iterable[Member]],
    *,
    tags: Sequence[str] = (),
    env: Sequence[str] = (),
    architecture: str = "amd64",
    **settings: object,
) -> Path:
    """Writes a file in the format of `docker save`."""
    blobs = {f"{index}/layer.tar": tar(layer) for index, layer in enumerate(layers)}
    digests = [f"sha256:{hashlib.sha256(blob).hexdigest()}" for blob in blobs.values()]
    config = {
        "architecture": architecture,
        "os": "linux",
        "config": {"Env": env, "User": "unknown", **settings},
        "rootfs": {"type": "layers", "diff_ids": digests},
    }
    manifest = [{"Config": "config.json", "RepoTags": tags, "Layers": list(blobs)}]
    blobs["config.json"] = json.dumps(config).encode()
    blobs["manifest.json"] = json.dumps(manifest).encode()
    path.write_bytes(tar((name, 0o644, blob) for name, blob in blobs.items()))
    return path


def shell_layer() -> list[Member]:
    """Returns the host's shell as `/opt/bin/shell`, with its libraries."""
    libraries = re.findall(r"/\S+", subprocess.check_output(["ldd", "/bin/sh"], text=True))
    files = {"/opt/bin/shell": "/bin/sh", **{path: path for path in libraries}}
    return [(name[1:], 0o755, Path(path).read_bytes()) for name, path in files.items()]


def extract(image: Path | str, destination: Path) -> Path:
    """Extracts an image's file system."""
    subprocess.run(["fsck.erofs", f"--extract={destination}", image], check=True)
    return destination
