"""Parses the process keys that run a command in a VM: `vm`, `image` and `emulate`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.schema import VM_MEMORY_LIMIT_BYTES, VM_MEMORY_MAX_BYTES
from maxwell.config.table_reader import Source, Table

if TYPE_CHECKING:
    from collections.abc import Mapping

VM_KEYS: Final = ("vm", "image", "emulate")
_IMAGE_REFERENCE: Final = r"[A-Za-z0-9][A-Za-z0-9._:/@+-]{0,254}"


class VmOptions(NamedTuple):
    """The fields of the same names in `ProcessConfig`."""

    vm: bool = False
    image: str = ""
    emulate: bool = False


def requests_vm(process: Mapping[str, object]) -> bool:
    """Returns whether an unparsed process table selects a VM."""
    return any(process.get(key) for key in VM_KEYS)


def parse_vm_options(options: VmOptions, memory_max: str | None) -> tuple[VmOptions, int]:
    """Validates the options of a standalone VM, and returns them with its memory limit in bytes.

    Raises:
        ConfigError: a value is invalid.
    """
    values = {**options._asdict(), "memory_max": memory_max}
    data = {key: value for key, value in values.items() if value}
    table = Table(data, source=Source("command line"), path="", known=(*values, "confine"))
    return read_vm_options(table), read_vm_memory_max(table)


def read_vm_memory_max(table: Table) -> int:
    """Returns the memory limit of a command in a VM, in bytes."""
    return table.memory_bytes(
        "memory_max", default=VM_MEMORY_MAX_BYTES, minimum=1 << 20, maximum=VM_MEMORY_LIMIT_BYTES
    )


def read_vm_options(table: Table) -> VmOptions:
    """Returns a process's VM options. `image` and `emulate` imply `vm`."""
    image = table.text("image", default="")
    if table.has("image") and not re.fullmatch(_IMAGE_REFERENCE, image):
        table.report_error(
            "image",
            f"image: invalid image name {image[:80]!r}",
            code="MX1006",
            hint="use a name or digest from `maxwell image ls`; `maxwell image import` adds one",
        )
    emulate = table.boolean("emulate", default=False)
    is_implied = bool(image) or emulate
    vm = table.boolean("vm", default=is_implied)
    if is_implied and not vm:
        key = "image" if image else "emulate"
        table.report_error(key, f"{key}: cannot be used with vm = false", code="MX1009")
    if vm and not table.boolean("confine", default=True):
        table.report_error(
            "confine",
            "confine: cannot be false for a VM, which is always isolated",
            code="MX1009",
            hint="remove confine; grant access with dirs and allow_hosts",
        )
    return VmOptions(vm, image, emulate)
