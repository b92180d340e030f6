"""Downloads the outer guest's kernel, so that the tests themselves need no network."""

import os
from pathlib import Path
from typing import Final

from maxwell.vm.images.kernel import ensure_kernel

MODULES: Final = ("virtio_mmio", "virtio_blk", "crc32c_generic", "kvm_amd")

if __name__ == "__main__":
    os.environ.setdefault("MAXWELL_VM_DIR", str(Path(__file__).parents[3] / ".cache/maxwell-vm"))
    ensure_kernel(print, modules=MODULES)
