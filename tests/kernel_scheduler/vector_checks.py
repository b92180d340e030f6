"""Replays vectors/auction.json through the auction code as BPF, verified and compiled by Linux."""

import ctypes
import mmap

import pytest

from kernel_scheduler.guard import require_outer_guest
from kernel_scheduler.replay import OBJECT, SCENARIOS, check_scenario
from maxwell.engine.kernel.libbpf import BpfObject, library

require_outer_guest()


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda s: f"T=2^-{s['temperature_log2']}")
def test_bpf_arithmetic_agrees_with_vectors(scenario):
    program, libbpf = BpfObject(OBJECT), library()
    program.load()
    libbpf.bpf_object__find_program_by_name.restype = ctypes.c_void_p
    found = libbpf.bpf_object__find_program_by_name(ctypes.c_void_p(program.handle), b"step")
    descriptor = libbpf.bpf_program__fd(ctypes.c_void_p(found))

    def step():
        assert libbpf.bpf_prog_test_run_opts(descriptor, None) == 0

    with mmap.mmap(program.descriptor(".bss"), program.value_bytes(".bss")) as memory:
        check_scenario(memory, step, scenario)
    program.close()
