"""Stores root images by digest, and resolves references to them.

`images/HEX.erofs` is an image, and `names/NAME` is a symbolic link to one. Both are replaced
atomically, so readers take no lock.
"""

from __future__ import annotations

import os
import shutil
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.delta import copy_whole, read_delta, read_digest, whole_digest
from maxwell.runtimes.vm.images.image_file import ImageConfig, TemplateInfo, read_metadata
from maxwell.runtimes.vm.images.names import (
    BUILTIN_NAMES,
    DEFAULT_NAME,
    is_tenant_name,
    names_registry,
    parse_digest_prefix,
    parse_name,
    require_name,
)
from maxwell.runtimes.vm.images.origins import (
    cache_mark,
    find_evicted,
    forget_name,
    note_use,
    record_origin,
)
from maxwell.runtimes.vm.images.staging import (
    locked,
    no_progress,
    staging_directory,
    subdirectory,
    translate_os_errors,
)
from maxwell.runtimes.vm.images.usage import hold_image
from maxwell.runtimes.vm.storage import file_digest, vm_directory
from maxwell.util.durability import sync_path

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.runtimes.vm.images.origins import Origin
    from maxwell.runtimes.vm.spec import Progress

SHORT_DIGEST_LENGTH: Final = 12


class Image(msgspec.Struct, frozen=True, kw_only=True):
    """A read-only root file system."""

    digest: str
    """`sha256:` and the digest of the whole image, which includes `env` and `config`."""
    path: Path
    size_bytes: int
    """The size of the file at `path`."""
    env: dict[str, str]
    """The default environment of commands."""
    names: tuple[str, ...] = ()
    description: str = ""
    created_unix_s: int = 0
    config: ImageConfig | None = None
    template: TemplateInfo | None = None
    base: str = ""
    """The digest of the image that `path` is a delta of, if it is one."""
    whole_bytes: int = 0
    """The size of a copy that needs no base."""
    is_cached: bool = False
    """Whether it was pulled or built on demand, and may be evicted."""

    @property
    def grant_id(self) -> str:
        """The root grant of the tenant that made the image; otherwise empty."""
        return self.template.grant_id if self.template else ""

    @property
    def hex_digest(self) -> str:
        return self.digest.removeprefix("sha256:")

    @property
    def short_digest(self) -> str:
        return self.hex_digest[:SHORT_DIGEST_LENGTH]

    @property
    def label(self) -> str:
        return self.names[0] if self.names else self.short_digest


def resolve_image(reference: str, progress: Progress | None = None) -> Image:
    """Returns a verified image by name, digest or digest prefix. Thread-safe.

    An empty reference selects the default image. `BUILTIN_NAMES` are built on first use, and an
    evicted pull is repeated.

    Raises:
        VmError: MX2102 if the image does not exist, MX2103 if it is corrupt, and MX2101 or MX2104
            if a built-in image cannot be built.
    """
    reference = reference or DEFAULT_NAME
    with translate_os_errors(f"read the image {reference}"):
        image = find_image(reference)
        if image is None and (name := parse_name(reference)) in BUILTIN_NAMES:
            image = _build_builtin(name, progress or no_progress)
        if image is None and (evicted := find_evicted(reference)) and evicted.origin.source:
            from maxwell.runtimes.vm.images.pulls import obtain_image

            image, hold = obtain_image(reference, progress or no_progress)
            hold.close()
        if image is None:
            raise not_found_error(reference)
        note_use(image.path)
        if not is_intact(image):
            raise corrupt_error(image)
    return image


def find_image(reference: str) -> Image | None:
    """Looks up an image without building or verifying it. A name precedes a digest prefix."""
    name = parse_name(reference or DEFAULT_NAME)
    if name is not None and (path := name_link(name)).exists():
        return _load(_link_target(path).stem)
    if (prefix := parse_digest_prefix(reference)) is None:
        return None
    matches = sorted(path.stem for path in (vm_directory() / "images").glob(f"{prefix}*.erofs"))
    if len(matches) > 1:
        raise VmError(
            f"{len(matches)} images have a digest that starts with {prefix}",
            code="MX2102",
            hint="give more digits; `maxwell image ls` lists the images",
        )
    return _load(matches[0]) if matches else None


def find_for_tenant(reference: str, grant_id: str) -> Image | None:
    """Calls `find_image`, but reveals nothing about the images of other tenants."""
    name = parse_name(reference or DEFAULT_NAME)
    if (name and name_link(name).exists()) or not (prefix := parse_digest_prefix(reference)):
        found = [find_image(reference)]
    else:
        found = [_load(path.stem) for path in (vm_directory() / "images").glob(f"{prefix}*.erofs")]
        # A short prefix could be a guess at a snapshot, or later select another tenant's image.
        if len(prefix) < SHORT_DIGEST_LENGTH:
            found = [image for image in found if image and not image.template]
    visible = [image for image in found if image and image.grant_id in {"", grant_id}]
    return visible[0] if len(visible) == 1 else None


def list_images() -> list[Image]:
    """Returns all images, newest first, without verifying them."""
    names = _names_by_file()
    images = (_load(path.stem, names) for path in (vm_directory() / "images").glob("*.erofs"))
    return sorted(filter(None, images), key=lambda image: (-image.created_unix_s, image.digest))


def is_intact(image: Image) -> bool:
    return _has_digest(image.path, image.digest)


def is_corrupt(image: Image) -> bool:
    """Reads all of an image. Unlike `is_intact`, it finds damage that left the file's times."""
    try:
        return read_digest(image.path) != image.digest
    except FileNotFoundError:  # Either its base is missing, or it has just been evicted.
        return image.path.exists()


def make_whole(path: Path) -> None:
    """Replaces a stored delta with a file that needs no base. The digest stays the same."""
    with translate_os_errors("copy the image"), staging_directory() as staging:
        copy_whole(path, staged := staging / "image")
        staged.chmod(0o444)
        sync_path(staged)
        with locked("images"):
            if read_delta(path):
                staged.replace(path)


def add_image(
    path: Path,
    *,
    digest: str | None = None,
    names: Sequence[str] = (),
    origin: Origin | None = None,
) -> Image:
    """Moves an image file into the store, such as a copy of a peer's `Image.path`.

    A file in `staging_directory()` is renamed; one on another file system is copied.

    Args:
        digest: the expected digest.
        names: names to give to the image. Images that had them lose them.
        origin: lets a new image be evicted. Without it, the image is kept from now on.

    Raises:
        VmError: MX2103 if the file is not the expected image, MX2104 if it cannot be stored.
    """
    names = [require_name(name) for name in names]
    with translate_os_errors("store the image"), staging_directory() as staging:
        actual = whole_digest(path) if read_delta(path) else file_digest(path)
        if digest not in (None, actual) or read_metadata(path) is None:
            raise VmError(
                f"the image file is corrupt: expected {digest or 'an image'}, found {actual}",
                code="MX2103",
                hint="copy the image again",
            )
        staged = Path(shutil.move(path, staging / "image"))
        staged.chmod(0o444)
        sync_path(staged)
        hex_digest = actual.removeprefix("sha256:")
        target = subdirectory("images") / f"{hex_digest}.erofs"
        subdirectory("names")
        with locked("images"):
            record_origin(target, origin)
            # Running VMs hold a lock on the existing file.
            if not _has_digest(target, actual):
                staged.replace(target)
            link_names(target, names, staging)
            image = _load(hex_digest)
    assert image is not None, "BUG: an image disappeared while the store was locked"
    return image


def keep_image(image: Image) -> None:
    """Protects a cached image from eviction for good."""
    with translate_os_errors(f"keep the image {image.label}"), locked("images"):
        record_origin(image.path, None)


def try_hold(image: Image) -> ExitStack | None:
    """Keeps an image until the returned stack is closed. Returns None if it is already gone."""
    stack = ExitStack()
    with translate_os_errors(f"read the image {image.label}"), locked("images"):
        if not image.path.exists():
            return None
        stack.enter_context(open(hold_image(image.path), "rb"))  # noqa: SIM115
        note_use(image.path)
    return stack


def held(image: Image) -> ExitStack:
    if (hold := try_hold(image)) is None:
        raise VmError(f"the image {image.label} has just been deleted", code="MX2102")
    return hold


def link_names(image: Path, names: Sequence[str], staging: Path) -> None:
    """Points normalized names at an image's file. The caller holds the lock `images`."""
    for name in names:
        (staging / "link").symlink_to(f"../images/{image.name}")
        (staging / "link").replace(name_link(name))
        forget_name(name)


def name_link(name: str) -> Path:
    return vm_directory() / "names" / name.replace("/", "+")


def not_found_error(reference: str) -> VmError:
    source = reference if parse_name(reference) and not parse_digest_prefix(reference) else "SOURCE"
    hint = f"`maxwell image ls` lists the images, and `maxwell image import {source}` adds one"
    if source == reference and not names_registry(reference):
        hint += f"; a job pulls only a name with its registry, such as docker.io/{reference}"
    if ":" not in reference:
        names = (name for image in list_images() for name in image.names)
        names = (name for name in names if not is_tenant_name(name))
        if tagged := sorted(name for name in names if name.rpartition(":")[0] == reference):
            hint = f"a name without a tag means `:latest`; did you mean {tagged[0]}?"
    if (evicted := find_evicted(reference)) and evicted.origin.recipe:
        hint = "this template was evicted; build it again, or create a sandbox from it"
    return VmError(f"no such image: {reference}", code="MX2102", hint=hint)


def corrupt_error(image: Image) -> VmError:
    files = f"{image.path} with its base {image.base}" if image.base else image.path
    return VmError(
        f"the image {image.label} is corrupt: {files} does not match its digest",
        code="MX2103",
        hint=f"run `maxwell image rm {image.short_digest}`, then build or import it again",
    )


def _build_builtin(name: str, progress: Progress) -> Image:
    from maxwell.runtimes.vm.images.build import build_image

    label = name.removesuffix(":latest")
    with locked(f"{label}-image", lambda: progress("waiting for another build of the image")):
        if (image := find_image(name)) is not None:
            return image
        progress(f"building the {label} VM image, which later runs reuse")
        return build_image([name], progress=progress)


def _has_digest(path: Path, digest: str) -> bool:
    with suppress(FileNotFoundError):
        return whole_digest(path) == digest
    return False


def _load(hex_digest: str, names: dict[str, list[str]] | None = None) -> Image | None:
    path = vm_directory() / "images" / f"{hex_digest}.erofs"
    try:
        status = path.stat()
        metadata, delta = read_metadata(path), read_delta(path)
    except FileNotFoundError, NotADirectoryError:
        return None
    return Image(
        digest=f"sha256:{hex_digest}",
        path=path,
        size_bytes=status.st_size,
        env=metadata.env if metadata else {},
        names=tuple(sorted((names or _names_by_file()).get(path.name, ()))),
        description=metadata.description if metadata else "",
        created_unix_s=int(status.st_mtime),
        config=metadata.config if metadata else None,
        template=(metadata and metadata.template) or None,
        base=f"sha256:{delta.base.stem}" if delta else "",
        whole_bytes=delta.whole_bytes if delta else status.st_size,
        is_cached=cache_mark(path).exists(),
    )


def _link_target(link: Path) -> Path:
    """Reads a name's link, or the file that a copy without symbolic links has in its place."""
    return link.readlink() if link.is_symlink() else Path(os.fsdecode(link.read_bytes()))


def _names_by_file() -> dict[str, list[str]]:
    names: dict[str, list[str]] = {}
    with suppress(FileNotFoundError), os.scandir(vm_directory() / "names") as links:
        for link in links:
            with suppress(OSError):
                file = _link_target(Path(link)).name
                names.setdefault(file, []).append(link.name.replace("+", "/"))
    return names
