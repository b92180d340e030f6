"""Packs a directory tree into an image file."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from maxwell.vm.images.image_file import Metadata, append_metadata
from maxwell.vm.images.staging import Progress, grant_owner_access
from maxwell.vm.images.tools import run_tool

_UUID: Final = "6d617877-656c-4c00-8000-000000000000"


def pack_image(root: Path, output: Path, metadata: Metadata, progress: Progress) -> None:
    """Writes an image in which root owns all files.

    The image is not compressed, because an emulated guest decompresses slowly. Modification times
    are kept, because Python compares them with its bytecode cache.
    """
    progress("Writing the image")
    grant_owner_access(root)
    root.chmod(0o755)
    options = ["--quiet", "--all-root", "-x-1", f"-U{_UUID}"]
    run_tool(["mkfs.erofs", *options, output, root], "write the image")
    append_metadata(output, metadata)
