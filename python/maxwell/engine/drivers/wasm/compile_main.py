"""Subprocess that validates and compiles one Wasm module.

Usage: `python -m maxwell.engine.drivers.wasm.compile_main PARENT MODULE ARTIFACT METERING [CACHE]`.

Address-space and CPU limits confine resource exhaustion by a malicious module to this process. The
output is one JSON object: `{"info": …}` or `{"error": [kind, message]}`.
"""

from __future__ import annotations

import resource
import sys
from pathlib import Path
from typing import Final

import msgspec

from maxwell.engine.core.prepared_workload import ModuleInfo
from maxwell.engine.drivers.wasm.module_compiler import AdmissionReply
from maxwell.util.address_space import limit_bytes
from maxwell.util.parent_death import die_with_parent

ADDRESS_SPACE_BYTES_MAX: Final = 24 << 30
"""Address-space limit, including reserved memory. Compiling a 69 MB module takes about 4 GiB."""
CPU_S_MAX: Final = 1_200
"""CPU time limit. Compiling the largest known module takes 92 s."""


def main(arguments: list[str]) -> int:
    """Validates and compiles one module. Returns the exit code, 0 even for a rejected module."""
    if not die_with_parent(int(arguments[0])):
        return 1
    address_space = min(ADDRESS_SPACE_BYTES_MAX, limit_bytes() or ADDRESS_SPACE_BYTES_MAX)
    resource.setrlimit(resource.RLIMIT_AS, (address_space, address_space))
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    from maxwell._native import KernelError, admit

    module, artifact = Path(arguments[1]), Path(arguments[2])
    timed = arguments[3] == "timed"
    cache = Path(arguments[4]) if len(arguments) > 4 else None
    try:
        metadata = admit(module.read_bytes(), artifact, cache_dir=cache, timed=timed)
    except KernelError as error:
        kind, message = error.args
        reply = AdmissionReply(error=(str(kind), str(message)))
    except OSError as error:
        reply = AdmissionReply(error=("io", f"failed to read {module}: {error.strerror}"))
    except MemoryError:
        reply = AdmissionReply(error=("over_limit", "compilation exceeded the memory limit"))
    else:
        fields = ModuleInfo.__struct_fields__
        reply = AdmissionReply(
            info=ModuleInfo(**{name: getattr(metadata, name) for name in fields})
        )
    sys.stdout.buffer.write(msgspec.json.encode(reply))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
