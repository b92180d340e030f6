"""Deletes the files that grant holders have stored. All functions block on disk I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.node.storage.uploads import UploadStore
from maxwell.node.storage.work_directories import WorkDirectories
from maxwell.records.api.state_dir import UPLOADS_DIR
from maxwell.util.file_trees.directory_quota import WORK_DIRECTORIES_DIR

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

    from maxwell.util.clock import Clock


def free_grant_files(state: Path, grant_ids: Collection[str], clock: Clock) -> None:
    """Deletes the uploads, directories and images of ended grants that have no jobs left.

    A directory stays for as long as a kept disk holds results that belong in it.
    """
    from maxwell.runtimes.vm.images.template_images import remove_tenant_images
    from maxwell.runtimes.vm.kept_disks import kept_disks

    UploadStore(state / UPLOADS_DIR, clock).remove_grants(grant_ids)
    remove_tenant_images(grant_ids)
    if (root := state / WORK_DIRECTORIES_DIR).exists():
        kept = {disk.owner.upload for disk in kept_disks()}
        WorkDirectories(root, clock).remove_owners(grant_ids, kept)
