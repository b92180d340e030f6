"""Jobs wait at the host's limits, both when the engine foresees one and when Linux refuses."""

import errno
import os
import resource
from contextlib import ExitStack

import pytest

from maxwell.config.schema import DirConfig
from maxwell.engine.core.process_reports import process_view
from maxwell.engine.subsystems import host_limits
from maxwell.runtimes.command.fork_client import ForkClient, ForkedSupervisor
from maxwell.runtimes.command.handle import channel_pair
from maxwell.runtimes.command.supervisor_protocol import send
from support.engine.driver_harness import Harness
from support.exit_causes import KILLED
from support.runtimes.command.users import as_nobody

pytestmark = pytest.mark.native

SLEEP = ("sleep", "1000")


@pytest.fixture
def node(request, tmp_path):
    driver = getattr(request, "param", "process")
    if driver == "vm":
        request.getfixturevalue("vm_environment")
    with ExitStack() as stack:
        harness = Harness(stack, tmp_path, driver)
        yield harness
        harness.engine.stop(KILLED)


@pytest.fixture(params=[errno.EMFILE, errno.EAGAIN], ids=["in-engine", "in-fork-server"])
def refuse(request, monkeypatch):
    """Returns a function that makes all starts fail until `monkeypatch.undo`."""

    def spawn(*_, **__):
        if request.param == errno.EMFILE:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        own, remote = channel_pair()
        send(remote, "failed", errno.EAGAIN)
        os.close(remote)
        return ForkedSupervisor(own)

    return lambda: monkeypatch.setattr(ForkClient, "spawn", spawn)


def start_holder(node):
    holder = node.start("hello", command=SLEEP)
    node.run_until(lambda: holder.is_scheduled)
    return holder


def kill(node, entry):
    for _ in range(2):
        node.engine.placement.kill(entry.name, KILLED)
    node.run_until(lambda: entry.exit_status)


@pytest.mark.parametrize(
    "node", ["process", pytest.param("vm", marks=pytest.mark.slow)], indirect=True
)
def test_refused_start_is_repeated_when_a_job_exits(node, refuse, monkeypatch):
    holder = start_holder(node)
    refuse()
    unwanted, refused = node.start("hello"), node.start("hello")
    node.run_until(lambda: unwanted.waits.shortage and refused.waits.shortage)
    late = node.start("hello")
    for entry in (unwanted, refused, late):
        assert (process_view(entry).state, entry.bill.paid_credits) == ("pending", 0)
        assert "limit" in process_view(entry).reason
    kill(node, unwanted)
    assert unwanted.exit_status == KILLED
    monkeypatch.undo()
    kill(node, holder)
    assert node.wait(refused).exit_code == node.wait(late).exit_code == 0
    assert refused.launch.launched_ns <= late.launch.launched_ns


def test_refused_start_fails_if_no_job_could_free_the_resource(node, refuse):
    refuse()
    for entry in [node.start("hello") for _ in range(2)]:
        record = node.wait(entry)
        assert (record.cause, record.paid_credits) == ("start_failed", 0)
        assert "limit (ulimit" in record.reason


@pytest.mark.slow
def test_repeated_start_keeps_the_input_that_was_already_sent(node, refuse, monkeypatch):
    start_holder(node)
    refuse()
    spec = node.spec("hello", command=("cat",))
    entry = node.engine.add(spec, node.driver.prepare([spec], node.base)[spec.name])
    node.engine.inputs.open(entry)
    node.engine.inputs.write(entry, b"early", is_last=True, request_number=1)
    node.engine.placement.place(entry)
    node.run_until(lambda: entry.waits.shortage)
    monkeypatch.undo()
    node.wait(entry)
    node.engine.forget(entry)
    assert node.stdout[entry.name] == b"early"


def test_jobs_wait_unfunded_at_a_cgroup_limit_but_not_during_a_shutdown(node, monkeypatch):
    monkeypatch.setattr(host_limits, "task_limits", lambda: [(90, 100)])
    holder, entry = start_holder(node), node.start("hello")
    assert "pids.max" in entry.waits.shortage
    node.engine.placement.is_draining = True
    kill(node, holder)
    assert not entry.placed
    node.engine.placement.is_draining = False
    assert node.wait(entry).exit_code == 0


@pytest.mark.parametrize("node", ["wasm"], indirect=True)
def test_only_modules_that_need_descriptors_wait_for_a_full_cell(node, monkeypatch):
    monkeypatch.setattr(host_limits, "descriptor_shortage", lambda count: "a limit" * (count > 1))
    dirs = (DirConfig(host=node.base, guest="/d"),)
    holder, entry = node.start("spin", dirs=dirs), node.start("hello", dirs=dirs)
    assert node.wait(node.start("hello")).exit_code == 0
    assert entry.waits.shortage
    kill(node, holder)
    assert node.wait(entry).exit_code == 0


@pytest.mark.skipif(os.getuid() != 0, reason="changes the user")
def test_process_limit_of_an_unprivileged_user_is_foreseen():
    def shortages():
        resource.setrlimit(resource.RLIMIT_NPROC, (8, 8))
        return host_limits.host_shortage(descriptors=0, tasks=6)

    assert as_nobody(shortages) == "the limit of 8 processes (ulimit -u)"
