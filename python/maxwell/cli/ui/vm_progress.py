"""Prints which monitor runs a VM, and a node's progress while it prepares one."""

from __future__ import annotations

import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from maxwell.cli.ui.console import print_note, printable
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.cli.options.output_flags import Settings
    from maxwell.client.sync import SyncNode
    from maxwell.records.api.models import Submission

POLL_INTERVAL_S: Final = 0.5


def vm_line(image: str, backend: str) -> str:
    """Describes a VM's image and monitor."""
    return printable(f"VM with image {image or 'default'} on {backend}")


def local_backend(settings: Settings, *, emulate: bool) -> str:
    """Returns the description of this machine's monitor, probing KVM on first use.

    Raises:
        VmError: MX2101 if no monitor can run.
    """
    from maxwell.cli.ui.run_progress import WaitingLine
    from maxwell.runtimes.vm.monitors.selection import select_backend

    waiting = WaitingLine(settings)
    try:
        return select_backend(emulate=emulate, progress=waiting.on_progress).description
    finally:
        waiting.clear()


@contextmanager
def show_vm_preparation(node: SyncNode, work: Submission, settings: Settings) -> Generator[None]:
    """Prints the monitor of a submission's VMs, then the node's progress until the block ends."""
    from maxwell.client import requests
    from maxwell.client.sync import SyncNode

    vms = set[tuple[str, bool]]() if settings.quiet else _vms_of(work)
    if not work.carry:  # `announce` names the monitor of the node that claims a carried job.
        for image, emulate in sorted(vms):
            with suppress(MaxwellError):  # The submission reports the error.
                backend = node.ask(requests.vm_support(emulate=emulate)).backend
                print_note(f"maxwell: {vm_line(image, backend)}")
    done, printing = threading.Event(), threading.Lock()

    def poll() -> None:
        shown = ""
        with SyncNode(node.address) as client, suppress(MaxwellError):
            while not done.wait(POLL_INTERVAL_S):
                text = client.ask(requests.vm_support(emulate=min(vms)[1])).progress
                with printing:
                    if text and text != shown and not done.is_set():
                        print_note(f"maxwell: {printable(shown := text)}")

    if vms and settings.progress:
        threading.Thread(target=poll, daemon=True).start()
    try:
        yield
    finally:
        with printing:
            done.set()


def _vms_of(work: Submission) -> set[tuple[str, bool]]:
    """Returns the `image` and `emulate` values of a submission's VMs."""
    from maxwell.config.job_rules import requests_vm

    processes = [work.process or {}]
    if work.fleet is not None:
        from pathlib import Path

        from maxwell.client.upload_selection import tables_of
        from maxwell.config.parse import read_fleet

        with suppress(MaxwellError):
            processes = tables_of(read_fleet(Path(work.fleet))[0], "process")
    return {
        (str(process.get("image", "")), bool(process.get("emulate")))
        for process in processes
        if requests_vm(process)
    }
