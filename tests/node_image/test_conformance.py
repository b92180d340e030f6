"""Runs the conformance suite's node scenarios in the image, under systemd and pure cgroup v2.

pytest runs in the guest with support/conformance/systemd_plugin.py, which also lists the
exclusions. The large size takes over an hour; pass `-s` to follow it. To continue an interrupted
run, set MAXWELL_TEST_CONFORMANCE_LOG to a file: scenarios that it records as passed are not
repeated.
"""

import json
import os
import re
import sys
from contextlib import redirect_stdout
from pathlib import Path

import pytest

from support.conformance.systemd_plugin import RESULT_PREFIX
from support.node_image.conformance_disk import MOUNT, PYTEST, build_conformance_disk
from support.sizes import sized

pytestmark = [pytest.mark.slow, pytest.mark.timeout(8 * 3_600), pytest.mark.tier("16")]

SUITE = "tests/conformance"
TWO_CORES = f"{SUITE}/test_cores.py"
ONE_CORE = sized(
    small=[f"{SUITE}/test_{topic}.py" for topic in ("ending", "energy", "pause", "spend_max")],
    large=[SUITE, f"--ignore={TWO_CORES}"],
)
PASSED = "/run/conformance/passed.json"
MASKED_UNITS = ("maxwell", "maxwell-console", "microvm-store")
"""The scenarios start their own daemons, which need the only sched_ext scheduler."""


@pytest.fixture(scope="module")
def conformance_disk(vm_environment, tmp_path_factory):
    disk = tmp_path_factory.mktemp("conformance") / "conformance.ext4"
    build_conformance_disk(disk)
    yield disk
    disk.unlink()


class Tee:
    def __init__(self, *files):
        self.files = files

    def write(self, text):
        for file in self.files:
            file.write(text)

    def flush(self):
        for file in self.files:
            file.flush()


def read_results(text):
    """Returns the last result of each scenario."""
    lines = (line for line in text.split("\n")[:-1] if line.startswith(RESULT_PREFIX))
    results = (json.loads(line.removeprefix(RESULT_PREFIX)) for line in lines)
    return {result["id"]: result for result in results}


def boot(machine, disk, **clock):
    machine.start(
        root_access=True,
        kernel_arguments=["init_on_alloc=0"]
        + [f"systemd.mask={unit}.service" for unit in MASKED_UNITS],
        qemu_options=[
            *("-drive", f"if=none,id=tests,format=raw,snapshot=on,file={disk}"),
            *("-device", "virtio-blk-pci,drive=tests,serial=tests"),
        ],
        **clock,
    )
    setup = (
        f"mount /dev/disk/by-id/virtio-tests {MOUNT} && "
        f"sh {MOUNT}/tests/node_image/conformance_setup.sh"
    )
    assert machine.run_as_root("sh", "-c", setup).status == 0


def run_scenarios(machine, log, *arguments):
    """Runs the scenarios that `log` does not record as passed, and appends their output to it."""
    log.touch()
    passed = [
        key for key, one in read_results(log.read_text()).items() if one["outcome"] == "passed"
    ]
    write = machine.run_as_root("sh", "-c", f"cat >{PASSED}", stdin=json.dumps(passed).encode())
    assert write.status == 0
    command = [
        *("systemd-run", "--wait", "--pipe", "--quiet", "--uid=maxwell", "--property=Delegate=yes"),
        *(f"--working-directory={MOUNT}", "--setenv=LANG=C.UTF-8"),
        "--setenv=PATH=/opt/maxwell/bin:/usr/bin:/usr/sbin",
        *("--setenv=MAXWELL_CACHE_DIR=/var/lib/conformance/cache", "--setenv=PYTHONUNBUFFERED=1"),
        *PYTEST,
        *("-v", "--tb=short", "--basetemp=/var/lib/conformance/tmp", f"--passed={PASSED}"),
        f"--scheduler={os.environ.get('MAXWELL_TEST_SCHEDULER', 'kernel')}",
    ]
    with log.open("a") as file, redirect_stdout(Tee(sys.stdout, file)):
        return machine.run_as_root(*command, *arguments)


@pytest.mark.parametrize(
    ("selection", "clock"),
    [
        pytest.param(ONE_CORE, {"icount": True}, id="one-cpu"),
        pytest.param([TWO_CORES], {"slowdown": 10}, id="two-cpus"),
    ],
)
def test_node_scenarios_pass(selection, clock, new_machine, conformance_disk, tmp_path):
    machine = new_machine()
    boot(machine, conformance_disk, **clock)
    log = Path(os.environ.get("MAXWELL_TEST_CONFORMANCE_LOG", tmp_path / "conformance.log"))
    has_earlier_results = log.exists()
    done = run_scenarios(machine, log, *selection)
    results = read_results(done.output).values()
    assert [one for one in results if one["outcome"] not in ("passed", "excluded")] == []
    # A daemon continues with the freezer if Linux ejects its scheduler.
    unloads = re.findall(r"sched_ext: .* disabled \((.*)\)", machine.run_as_root("dmesg").output)
    assert set(unloads) <= {"unregistered from user space"}
    assert done.status == pytest.ExitCode.OK or (
        has_earlier_results and done.status == pytest.ExitCode.NO_TESTS_COLLECTED
    )
