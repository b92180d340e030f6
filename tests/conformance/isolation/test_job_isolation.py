"""Jobs get the submitter's umask and a correct PWD, and the kernel enforces their memory limit."""

import os

import pytest

from support.conformance.job import Job
from support.conformance.marks import also_in_vm
from support.conformance.steps import INSPECT
from support.runtimes.command.meters import MEMORY_METERS
from support.runtimes.command.sandbox import skip_without_sandbox


@pytest.mark.parametrize("confine", [False, True])
@also_in_vm
def test_job_gets_umask_and_pwd(mode, confine):
    if confine:
        skip_without_sandbox()
    previous = os.umask(0o057)
    try:
        run = mode.run(Job([INSPECT], confine=confine, services=(), environ={"PWD": "/"})).run
    finally:
        os.umask(previous)
    (seen,) = run.events("inspect")
    assert seen["umask"] == 0o057
    assert seen["environ"]["PWD"] == run.events("start")[0]["cwd"]


@pytest.mark.tier("ci", cases=["node"])
@also_in_vm
def test_memfd_counts_against_the_memory_limit(mode):
    if not (MEMORY_METERS or mode.is_vm):
        pytest.skip("requires the cgroup memory controller")
    result = mode.run(Job([("fill_memfd", 200)], memory_max="64MiB", services=()))
    assert result.record["outcome"] == "out_of_memory"
    assert result.done.code == (137 if mode.forwards_exit_code else 0)
    mode.audit(result.run)
