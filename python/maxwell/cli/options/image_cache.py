"""The option that limits the disk space of VM images."""

from __future__ import annotations

import click

image_cache_option = click.option(
    "--image-cache-max",
    metavar="SIZE",
    help="Disk space for VM images, above which cached ones are evicted. Default: a quarter of "
    "their file system.",
)
