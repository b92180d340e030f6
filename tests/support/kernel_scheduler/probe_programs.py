"""BPF programs that the checks run on demand inside the guest."""

import ctypes
import mmap
from contextlib import closing, contextmanager
from pathlib import Path

from build_bpf import compile_bpf
from maxwell.engine.kernel.libbpf import BpfObject, library
from support.guests import REPOSITORY

OBJECTS = REPOSITORY / "build" / "bpf"


def build_program(name):
    """Compiles a C file of this directory for the guest, which has no compiler."""
    OBJECTS.mkdir(parents=True, exist_ok=True)
    (OBJECTS / f"{name}.bpf.o").write_bytes(compile_bpf(Path(__file__).with_name(f"{name}.c")))


@contextmanager
def loaded_program(name):
    """Yields a program's variables, and a function that runs its `step`."""
    libbpf = library()
    libbpf.bpf_object__find_program_by_name.restype = ctypes.c_void_p
    with closing(BpfObject(OBJECTS / f"{name}.bpf.o")) as program:
        program.load()
        found = libbpf.bpf_object__find_program_by_name(ctypes.c_void_p(program.handle), b"step")
        descriptor = libbpf.bpf_program__fd(ctypes.c_void_p(found))

        def step():
            assert libbpf.bpf_prog_test_run_opts(descriptor, None) == 0

        with mmap.mmap(program.descriptor(".bss"), program.value_bytes(".bss")) as memory:
            yield memory, step
