"""Decides which image a job may use, and whether a missing one is pulled."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.market.grants.token import PREFIX, grant_of
from maxwell.runtimes.vm.images.names import BUILTIN_NAMES, names_registry, parse_name
from maxwell.runtimes.vm.images.store import find_for_tenant, not_found_error, resolve_image

if TYPE_CHECKING:
    from contextlib import ExitStack

    from maxwell.config import AssignedJob, ProcessConfig
    from maxwell.runtimes.vm.images.store import Image
    from maxwell.runtimes.vm.spec import Progress


def may_pull(job: ProcessConfig) -> bool:
    """Returns whether a job's image is pulled if it is missing."""
    return not job.is_tenant and job.sandbox is None and names_registry(job.image)


def permitted_reference(job: AssignedJob) -> str:
    """Returns a job's image, or for a tenant its digest, so that the name cannot change hands.

    Raises:
        VmError: MX2102 if a tenant's image is missing, or belongs to another tenant.
    """
    if not (job.is_tenant and job.image) or parse_name(job.image) in BUILTIN_NAMES:
        return job.image
    image = find_for_tenant(job.image, grant_of(job.account).removeprefix(PREFIX))
    if image is None:
        raise not_found_error(job.image)
    return image.digest


def obtain_job_image(job: ProcessConfig, progress: Progress) -> tuple[Image, ExitStack]:
    """Finds, builds or pulls a job's image, which stays until the stack is closed. May block."""
    from maxwell.runtimes.vm.images.pulls import obtain_image

    if may_pull(job):
        return obtain_image(job.image, progress)
    return obtain_image(resolve_image(permitted_reference(job), progress).digest, progress)
