"""An image store that starts without any task's image."""

import shutil


def empty_store(shared, store):
    for name in ("kernels", "initramfs"):
        if (shared / name).exists():
            shutil.copytree(shared / name, store / name)
    return {"MAXWELL_VM_DIR": str(store)}
