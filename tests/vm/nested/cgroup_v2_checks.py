"""Runs inside the outer guest, where cgroup v2 is the only hierarchy."""

from contextlib import ExitStack
from pathlib import Path

from engine.driver_harness import Harness
from executor.meters import MEMORY_METERS
from maxwell.executor.cgroups import own_cgroups


def test_cgroup_v2_provides_every_controller():
    assert list(own_cgroups()) == [""]
    assert MEMORY_METERS == ("cgroup-v2",)


def test_auction_freezes_the_losing_command(tmp_path):
    def is_frozen(entry):
        path = node.stdout[entry.name].decode().strip().removeprefix("0::")
        return "frozen 1" in Path(f"/sys/fs/cgroup{path}/cgroup.events").read_text()

    with ExitStack() as stack:
        node = Harness(stack, tmp_path, "process")
        stack.callback(node.engine.stop, "killed", "the test is over")
        command = ("sh", "-c", "cat /proc/self/cgroup; while :; do :; done")
        low, high = (node.start("spin", command=command, bid_ppm=x) for x in (2_000_000, 3_000_000))
        node.run_until(lambda: low.name in node.stdout and high.name in node.stdout)
        node.run_until(lambda: is_frozen(low))
        node.run_until(lambda: low.energy_uj + high.energy_uj > 10_000_000)
        # The expected ratio is 1.5 ** 4, about 5.
        assert 2.5 < high.energy_uj / low.energy_uj < 10
