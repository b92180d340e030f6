"""Runs inside the outer guest, where cgroup v2 is the only hierarchy."""

from contextlib import ExitStack
from pathlib import Path

from support.engine.driver_harness import Harness
from support.exit_causes import KILLED
from support.runtimes.command.meters import MEMORY_METERS, cgroups_of


def test_cgroup_v2_provides_every_controller():
    assert list(cgroups_of()) == [""]
    assert MEMORY_METERS == ("cgroup-v2",)


def test_competing_commands_are_frozen_in_turn(tmp_path):
    def is_frozen(entry):
        path = node.stdout[entry.name].decode().strip().removeprefix("0::")
        return "frozen 1" in Path(f"/sys/fs/cgroup{path}/cgroup.events").read_text()

    with ExitStack() as stack:
        node = Harness(stack, tmp_path, "process")
        stack.callback(node.engine.stop, KILLED)
        command = ("sh", "-c", "cat /proc/self/cgroup; while :; do :; done")
        first, second = (node.start("spin", command=command) for _ in range(2))
        node.run_until(lambda: first.name in node.stdout and second.name in node.stdout)
        node.run_until(lambda: is_frozen(first))
        node.run_until(lambda: is_frozen(second))
        node.run_until(lambda: min(first.energy_uj, second.energy_uj) > 2_000_000)
