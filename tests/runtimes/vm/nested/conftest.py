import os
from pathlib import Path

import pytest

from support.runtimes.vm.nested.outer_guest import boot


@pytest.fixture(scope="session")
def firecracker():
    """The real Firecracker program, or None. No package source provides it."""
    name = os.environ.get("MAXWELL_TEST_FIRECRACKER")
    return Path(name).resolve(strict=True) if name else None


@pytest.fixture(scope="session")
def outer_guest(vm_environment, firecracker, tmp_path_factory):
    paths = [vm_environment / name for name in ("images", "kernels", "names")]
    with boot(
        tmp_path_factory.mktemp("outer"), [*paths, firecracker] if firecracker else paths
    ) as guest:
        yield guest
