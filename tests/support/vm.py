"""The fixture for tests that boot a VM."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def vm_environment() -> Path:
    """Checks that a VM can boot without a download, and returns the shared VM directory.

    tests/conftest.py sets MAXWELL_VM_DIR and MAXWELL_VM_MONITOR=emulation. A test that removes or
    corrupts files must set MAXWELL_VM_DIR to a directory of its own.
    """
    from maxwell.runtimes.vm.images.kernel import cached_kernel
    from maxwell.runtimes.vm.images.store import find_image
    from maxwell.runtimes.vm.spec import AGENT_PATH, is_static_program
    from maxwell.runtimes.vm.storage import vm_directory

    prerequisites = {
        "QEMU": os.environ["MAXWELL_VM_MONITOR"] == "firecracker"
        or shutil.which("qemu-system-x86_64"),
        "the guest agent": is_static_program(AGENT_PATH),
        "the guest kernel": cached_kernel(),
        "the default image": find_image("default"),
    }
    if missing := [name for name, found in prerequisites.items() if not found]:
        pytest.fail(f"missing {', '.join(missing)}: run `make test-vm-setup`", pytrace=False)
    return vm_directory()
