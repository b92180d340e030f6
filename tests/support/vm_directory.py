"""Creates a private VM directory for a test."""

import shutil
from pathlib import Path


def copy_images(source: Path, target: Path) -> None:
    """Copies only the images and kernels. A copy of a sparse disk would take its full size."""
    for name in ("images", "kernels", "names"):
        shutil.copytree(source / name, target / name, symlinks=True)
