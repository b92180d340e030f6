"""Checks the images that a batch's tasks choose, at its submission. Pulls none of them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.config.task_images import invalid_name_error, task_images
from maxwell.errors import ConfigError, VmError
from maxwell.node.services.tenants import IMAGE_HINT
from maxwell.runtimes.vm.images.job_images import may_pull, permitted_reference
from maxwell.runtimes.vm.images.names import BUILTIN_NAMES, is_reference, parse_name
from maxwell.runtimes.vm.images.origins import find_evicted
from maxwell.runtimes.vm.images.store import find_image, name_link, not_found_error

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.node.rpc.messages import Submit


def check_task_images(config: ProcessConfig, request: Submit) -> None:
    """Checks the rows that a request adds. Reads the disk, so call it off the engine's loop.

    Raises:
        MaxwellError: MX1006 for an invalid name, MX2102 for a missing image that is not pulled.
    """
    if request.tasks is None:
        raise ConfigError(
            f"image: invalid image name {config.image[:80]!r}",
            code="MX1006",
            hint="a placeholder needs --tasks FILE",
        )
    try:
        images = task_images(config.image, request.tasks, config.escalate, request.task_rows)
        for reference, number in images.items():
            _check_row(replace(config, image=reference), number)
    except (ConfigError, VmError) as error:
        if request.is_retry and request.task_rows:
            error.message += " (counting only the new rows)"
        raise


def _check_row(job: ProcessConfig, number: int) -> None:
    if not is_reference(job.image):
        raise invalid_name_error(number, job.image)
    try:
        if not may_pull(job):
            _require_available(permitted_reference(job))
    except VmError as error:
        message = f"image: row {number}: {error.message}"
        hint = IMAGE_HINT if job.is_tenant else error.hint
        raise VmError(message, code=error.code, hint=hint) from None


def _require_available(reference: str) -> None:
    """Accepts the images that `resolve_image` would find, build or pull again."""
    name = parse_name(reference)
    # This avoids `find_image`, which reads every name in the store.
    if name is not None and (name in BUILTIN_NAMES or name_link(name).exists()):
        return
    if (evicted := find_evicted(reference)) and evicted.origin.source:
        return
    if find_image(reference) is None:
        raise not_found_error(reference)
