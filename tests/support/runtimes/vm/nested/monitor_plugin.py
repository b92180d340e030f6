"""A pytest plugin that adapts the VM tests to the outer guest."""

import os

MEMORY_MAX_BYTES = 64 << 20
"""Snapshots of a VM of the default size take minutes under emulation."""


def pytest_sessionstart() -> None:
    # tests/conftest.py forces emulation.
    os.environ["MAXWELL_VM_MONITOR"] = os.environ["MAXWELL_TEST_MONITOR"]
    from support.engine.driver_harness import WORKLOADS

    for settings in WORKLOADS["vm"].values():
        settings["memory_max_bytes"] = MEMORY_MAX_BYTES
