"""Global test setup: signal handlers, isolated directories and Hypothesis profiles."""

from __future__ import annotations

import faulthandler
import gc
import os
import signal
import sys
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, settings

pytest.register_assert_rewrite("support")

from support.fork_server import ForkServer  # noqa: E402
from support.vm import vm_environment  # noqa: E402

__all__ = ["vm_environment"]

pytest_plugins = ["support.cpu_time", "tiers.plugin"]

REPOSITORY = Path(__file__).resolve().parents[1]

# Cache pytest's rewritten test modules even if PYTHONDONTWRITEBYTECODE is set.
sys.dont_write_bytecode = False

# Shells start background jobs with SIGINT ignored, which children would inherit.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# `nohup` does the same with SIGHUP.
signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Keep caches inside the clone, as the Makefile does.
os.environ.setdefault("MAXWELL_CACHE_DIR", str(REPOSITORY / ".cache/maxwell"))
# Do not sign test receipts with the user's key.
os.environ.setdefault("MAXWELL_DATA_DIR", str(REPOSITORY / ".cache/maxwell-data"))
# Do not use the user's VM images. `make test-vm-setup` fills this directory.
os.environ.setdefault("MAXWELL_VM_DIR", str(REPOSITORY / ".cache/maxwell-vm"))
# Emulation works on every host, whereas nested KVM is often missing or broken.
if os.environ.get("MAXWELL_VM_MONITOR") != "firecracker":
    os.environ["MAXWELL_VM_MONITOR"] = "emulation"
# Make joules independent of the processor that runs the tests.
os.environ["MAXWELL_CORE_POWER"] = "5 W"
# NumPy's idle threads spin, on cores that other tests need.
os.environ["OPENBLAS_NUM_THREADS"] = "1"
# Use only cached models. `make test-model-setup` downloads them.
os.environ["HF_HUB_OFFLINE"] = "1"
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
# Prevent tests from connecting to a real daemon on this host.
os.environ["MAXWELL_NODE"] = str(REPOSITORY / ".cache/no-node")

# Disable deadlines so that host speed does not matter. The "runs" profile also skips shrinking: its
# examples share a directory and take up to a second each.
settings.register_profile(
    "maxwell", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("maxwell")
settings.register_profile(
    "runs",
    deadline=None,
    derandomize=True,
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)


LONG_WAITS = (
    "tests/cluster/test_partitions.py",
    "tests/cluster/test_quorum.py",
    "tests/cluster/test_leader.py",
)
"""Modules that wait for leases to expire. Started last, they would leave the cores idle."""


GC_THRESHOLD = 50_000
"""New objects between collections. Most objects of a test are freed before that many exist."""

FORK_SERVER = ForkServer()
FORKING_TESTS = tuple(
    f"tests/{name}"
    for name in (
        "audit/", "batch/comparison/", "batch/views/", "cli/", "client/test_", "cluster/",
        "conformance/", "energy/test_", "engine/", "faults/test_bad_input", "faults/test_missing",
        "gateway/", "guests/", "heat/", "lab/", "market/grants/", "node/test_", "proofs/", "race/",
        "records/", "released/", "runtimes/command/", "runtimes/outbound/", "security/",
        "util/file_trees/", "views/",
    )
)  # fmt: skip
"""Tests that fork Maxwell's processes. The others cover the start of a new interpreter."""


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "no_fork_server: needs Maxwell to start a new interpreter")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if item.get_closest_marker("no_fork_server") or not item.nodeid.startswith(FORKING_TESTS):
        return (yield)
    with FORK_SERVER.installed():
        return (yield)


def pytest_runtest_setup(item: pytest.Item) -> None:
    # The dump of a test that seems to hang reads its stack unlocked, which can crash a busy one.
    if item.get_closest_marker("timeout"):
        faulthandler.cancel_dump_traceback_later()


def pytest_unconfigure() -> None:
    FORK_SERVER.close()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: not item.nodeid.startswith(LONG_WAITS))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keeps the garbage collector from rescanning modules and test items, which live until exit."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD)
        gc.enable()
