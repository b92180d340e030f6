"""Compiles the kernel scheduler's BPF object with the `ziglang` package.

The object is committed so that installing Maxwell needs no BPF compiler. A test checks that
compiling the sources reproduces it byte for byte.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

SOURCES = Path(__file__).resolve().parents[1] / "python/maxwell/engine/kernel/bpf"
OBJECT = SOURCES / "scheduler.bpf.o"
# -g emits the type information (BTF) that libbpf needs. Version 3 has atomic instructions.
FLAGS = (
    *("-target", "bpfel-freestanding", "-mcpu=v3", "-std=gnu11", "-O2", "-g", "-nostdinc"),
    *("-Wall", "-Wextra", "-Werror", "-Wno-cast-function-type", "-fno-jump-tables"),
    *("-fno-asynchronous-unwind-tables", "-fno-unwind-tables", "-fno-stack-protector"),
)


def compile_bpf(source: Path) -> bytes:
    """Compiles a C file that may include the scheduler's headers, and returns the object file."""
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "program.o")
        # Absolute paths in the debug information would make the output depend on the checkout.
        argv = [sys.executable, "-m", "ziglang", "cc", *FLAGS, f"-ffile-prefix-map={SOURCES}=."]
        name = source.name if source.parent == SOURCES else source
        subprocess.run([*argv, "-I.", "-c", name, "-o", output], cwd=SOURCES, check=True)
        return output.read_bytes()


if __name__ == "__main__":
    OBJECT.write_bytes(compile_bpf(OBJECT.with_suffix(".c")))
