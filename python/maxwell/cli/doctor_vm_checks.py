"""The VM checks of `maxwell doctor`. They neither boot a VM nor download anything."""

from __future__ import annotations

from maxwell.cli.doctor_checks import Check
from maxwell.errors import MaxwellError


def check_monitor() -> Check:
    """Names the monitor that `--vm` would use."""
    from maxwell.runtimes.vm.images.boot_files import require_agent
    from maxwell.runtimes.vm.images.tools import install_hint
    from maxwell.runtimes.vm.monitors.selection import known_backends, kvm_problem

    try:
        backends = known_backends()
        require_agent()
    except MaxwellError as error:
        return Check(name="--vm", status="note", detail=error.message, hint=error.hint)
    rejected: list[str] = []
    choices: list[str] = []
    for backend, failure in backends:  # `failure` is empty if it works, and None if it is untested.
        if failure:
            rejected.append(failure)
        elif failure is None:
            choices.append(f"{backend.description} if its test boot succeeds on first use")
        else:
            detail = "; ".join([", otherwise ".join([*choices, backend.description]), *rejected])
            is_ok = not backend.is_emulated
            hint = None if is_ok or choices else "for KVM, see `maxwell docs guides/vms`"
            if hint and (problem := kvm_problem()):
                hint = f"{problem}; {hint}"
            return Check(name="--vm", status="ok" if is_ok else "note", detail=detail, hint=hint)
    return Check(
        name="--vm",
        status="note",
        detail="; ".join([*choices, *rejected, "QEMU is not installed"]),
        hint=install_hint(["qemu-system-x86"]),
    )


def check_images() -> Check:
    """Reports the stored images, and the missing tools for building and importing more."""
    from maxwell.runtimes.vm.images import tools
    from maxwell.runtimes.vm.images.kernel import cached_kernel
    from maxwell.runtimes.vm.images.names import DEFAULT_NAME
    from maxwell.runtimes.vm.images.store import list_images
    from maxwell.runtimes.vm.storage import vm_directory
    from maxwell.units import format_bytes

    name = "VM images"
    try:
        tools.require_x86_64()
        images, kernel = list_images(), cached_kernel()
    except MaxwellError as error:
        return Check(name=name, status="note", detail=error.message, hint=error.hint)
    except OSError as error:
        return Check(name=name, status="note", detail=f"{error.filename}: {error.strerror}")
    size = format_bytes(sum(image.size_bytes for image in images))
    parts = [f"{len(images)} in {vm_directory()}, {size}" if images else "none"]
    if not any(DEFAULT_NAME in image.names for image in images):
        parts.append("the default image is built on first use")
    needs: dict[str, tuple[str, ...]] = {
        "a VM's disk": tools.DISK_TOOLS,
        "`image build`": tools.BUILD_TOOLS,
        "`image import`": tools.IMPORT_TOOLS,
    }
    if kernel is None:
        parts.append("the guest kernel is downloaded on first use")
        needs["the guest kernel"] = tools.KERNEL_TOOLS
    missing = {user: tools.missing_packages(needed) for user, needed in needs.items()}
    parts += [
        f"{user} needs {', '.join(packages)}" for user, packages in missing.items() if packages
    ]
    packages = sorted({package for packages in missing.values() for package in packages})
    installable = [package for package in packages if package != "apt"]
    hints = [tools.install_hint(installable)] if installable else []
    if "apt" in packages:
        hints.append("without apt, import an image and supply a kernel (`maxwell docs vm-images`)")
    status = "note" if packages else "ok"
    return Check(name=name, status=status, detail="; ".join(parts), hint="; ".join(hints) or None)
