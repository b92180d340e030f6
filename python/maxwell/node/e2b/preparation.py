"""Does the slow work that a template's first sandbox would wait for, and reports on it."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING

from maxwell.config.schema import VM_MEMORY_MAX_BYTES, ProcessConfig, SandboxConfig
from maxwell.node.e2b.guest_commands import AGENT
from maxwell.runtimes.vm.images.image_file import TemplateInfo

if TYPE_CHECKING:
    from maxwell.runtimes.vm.images.store import Image
    from maxwell.runtimes.vm.spec import Progress


def prepare_boot(image: Image, cores_max: int, progress: Progress) -> None:
    """Boots a template's machine, unless its snapshot is stored. Blocks; raises `MaxwellError`."""
    from maxwell.runtimes.vm.launch import prepare_vm

    info = image.template or TemplateInfo(name="")
    spec = ProcessConfig(
        name="",
        account="",
        command=(AGENT, "idle"),
        image=image.digest,
        memory_max_bytes=info.memory_mib << 20 or VM_MEMORY_MAX_BYTES,
        sandbox=SandboxConfig(timeout_ns=0),
    )
    prepare_vm(spec, vcpus=min(info.cores or 1, cores_max), cwd="/", progress=progress)


class PreparationLog:
    """Prints the steps for built-in templates on the node's stderr.

    Attributes:
        steps: the current step of each unfinished template.
    """

    def __init__(self, *, is_quiet: bool) -> None:
        self._is_quiet = is_quiet
        self.steps: dict[str, str] = {}

    def step(self, name: str, text: str) -> None:
        """Prints a step once, however often its percentage changes."""
        if text.partition(":")[0] != self.steps.get(name, "").partition(":")[0]:
            self._print(f"preparing the sandbox template {name}: {text}")
        self.steps[name] = text

    def finish(self, name: str, error: str = "") -> None:
        if self.steps.pop(name, "") or error:
            state = f"is not ready: {error}" if error else "is ready"
            self._print(f"the sandbox template {name} {state}")

    def _print(self, text: str) -> None:
        if not self._is_quiet:
            with suppress(OSError):
                sys.stderr.write(f"maxwell: {text}\n")
