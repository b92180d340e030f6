"""Packs a directory tree into an image file."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.images.image_file import ImageConfig, Metadata, append_metadata
from maxwell.runtimes.vm.images.staging import grant_owner_access
from maxwell.runtimes.vm.images.tools import run_tool

if TYPE_CHECKING:
    from maxwell.runtimes.vm.spec import Progress

_UUID: Final = "6d617877-656c-4c00-8000-000000000000"
_DIRECTORIES: Final = {
    "dev": 0o755,
    "etc": 0o755,
    "proc": 0o555,
    "root": 0o700,
    "run": 0o755,
    "sys": 0o555,
    "tmp": 0o1777,
}
_FILES: Final = {
    "group": "root:x:0:\n",
    "hostname": "maxwell\n",
    "hosts": "127.0.0.1\tlocalhost maxwell\n::1\tlocalhost\n",
    "passwd": "root:x:0:0:root:/root:/bin/sh\n",
}
"""Defaults for files in /etc that container images often lack."""
DEFAULT_PATHS: Final = (*_DIRECTORIES, *(f"etc/{name}" for name in _FILES))
"""`pack_image` creates those that are missing."""


def pack_image(
    root: Path, output: Path, env: dict[str, str], config: ImageConfig, progress: Progress
) -> None:
    """Writes an image in which root owns all files. Equal trees give equal images.

    The image is not compressed, because an emulated guest decompresses slowly. Modification times
    are kept, because Python compares them with its bytecode cache.
    """
    progress("writing the image")
    grant_owner_access(root)
    newest_s = _newest_file_time(root)
    _add_defaults(root)
    write_erofs(root, output, _UUID, newest_s)  # clamps the times of what was just created
    append_metadata(output, Metadata(env=env, description=distribution(root), config=config))


def write_erofs(root: Path, output: Path, uuid: str, newest_s: int | None = None) -> None:
    """Writes a file system in which root owns all files, and none is newer than `newest_s`."""
    options = ["--quiet", "--all-root", "-x-1", "-Eforce-inode-extended", f"-U{uuid}"]
    run_tool(
        ["mkfs.erofs", *options, output, root],
        "write the image",
        environ={"SOURCE_DATE_EPOCH": str(newest_s or _newest_file_time(root))},
    )


def _newest_file_time(root: Path) -> int:
    paths = (os.path.join(parent, name) for parent, _, names in os.walk(root) for name in names)
    return max([1, *(int(os.lstat(path).st_mtime) for path in paths)])


def _add_defaults(root: Path) -> None:
    """Adds mount points and basic files. The tree is untrusted, so links are not followed."""
    root.chmod(0o755)
    for name, mode in _DIRECTORIES.items():
        with suppress(FileExistsError):
            (root / name).mkdir()
            (root / name).chmod(mode)
    if (root / "etc").is_symlink() or not (root / "etc").is_dir():
        return
    for name, text in _FILES.items():
        path = root / "etc" / name
        if not os.path.lexists(path) or path.lstat().st_size == 0:
            path.unlink(missing_ok=True)
            path.write_text(text)
            path.chmod(0o644)


def distribution(root: Path) -> str:
    for name in ("etc/os-release", "usr/lib/os-release"):
        path = Path(os.path.realpath(root / name))
        if path.is_relative_to(root.resolve()) and path.is_file():
            with path.open(encoding="utf-8", errors="replace") as file:
                match = re.search(r'^PRETTY_NAME="?([ !#-~]{1,80})', file.read(4096), re.MULTILINE)
            return match[1] if match else ""
    return ""
