"""RAPL readings cover every socket exactly once, or name the one that is missing."""

import random
import shutil

import pytest

from maxwell.energy import CpuTimes, EnergyModel, NodeMeter
from maxwell.energy.counter_gaps import HOUR_NS
from support.energy.fakes import FakeClock, FakeMachine

S, J = 10**9, 10**6
FIRST, SECOND, THIRD = (f"intel-rapl:{number}" for number in range(3))
MMIO = "intel-rapl-mmio:0"
MODELLED_W = 2


class Node:
    """A meter on a powercap tree whose zones start at different values."""

    def __init__(self, root, zones):
        self.machine, self.clock, self.warnings = FakeMachine(root), FakeClock(), []
        for index, (directory, name) in enumerate(zones.items()):
            self.machine.zone(directory, name, index * 100 * J)

    def write(self, name, text):
        path = self.machine.host.sysfs / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")

    def start(self):
        self.meter = NodeMeter(
            EnergyModel.modelled(5_000, MODELLED_W * 1_000),
            self.clock,
            lambda: CpuTimes(cells_ns=0),
            self.machine.host,
            by_hour=True,
            warn=self.warnings.append,
        )
        self.metered_uj = 0
        return self

    def draw(self, watts, seconds=1):
        """Advances the counters and returns the metered power and its provenance."""
        self.clock.advance(seconds * S)
        for directory, power in watts.items():
            self.machine.add(directory, power * seconds * J)
        before_uj, reading = self.metered_uj, self.meter.read()
        self.metered_uj = reading.metered_uj
        return (self.metered_uj - before_uj) / J / seconds, reading.provenance


@pytest.mark.parametrize(
    ("zones", "total_w"),
    [
        ({f"intel-rapl:{n:x}": (f"package-{n}", 10) for n in range(260)}, 2_600),
        ({"intel-rapl:a": ("package-10", 50), "intel-rapl:a:b": ("dram", 5)}, 55),
        ({FIRST: ("package-0", 50), SECOND: ("psys", 90), THIRD: ("psys-1", 90)}, 90),
        ({FIRST: ("package-0", 50), SECOND: ("psys", 0), THIRD: ("psys-1", 90)}, 90),
        ({FIRST: ("package-0-die-0", 50), MMIO: ("package-0", 50)}, 50),
        ({FIRST: ("package-0-die-0", 50), SECOND: ("package-0-die-1", 50)}, 100),
        ({FIRST: ("package-0", 50), SECOND: ("dram", 5), f"{MMIO}:0": ("dram", 5)}, 55),
        ({FIRST: ("package-0", 50), f"{FIRST}:0": ("dram", 0)}, 50),
        ({MMIO: ("package-0", 50)}, 50),
    ],
)
def test_energy_is_counted_once(tmp_path, zones, total_w):
    node = Node(tmp_path, {directory: name for directory, (name, _) in zones.items()}).start()
    assert node.draw({directory: w for directory, (_, w) in zones.items()}) == (total_w, "silicon")
    assert not node.warnings


@pytest.mark.parametrize(
    ("address", "vendor", "kind", "total_w"),
    [
        ("0000:01:00.0", "0x10de", "0x030200", 150),
        ("0000:03:00.0", "0x1002", "0x120000", 150),
        ("0000:03:00.0", "0x8086", "0x030000", 150),
        ("0000:00:02.0", "0x8086", "0x030000", 900),  # Integrated graphics.
        ("0000:03:00.0", "0x1a03", "0x030000", 900),  # A management controller.
    ],
)
def test_psys_is_ignored_beside_a_discrete_gpu(tmp_path, address, vendor, kind, total_w):
    node = Node(tmp_path, {FIRST: "package-0", SECOND: "psys"})
    node.write(f"bus/pci/devices/{address}/vendor", vendor)
    node.write(f"bus/pci/devices/{address}/class", kind)
    assert node.start().draw({FIRST: 150, SECOND: 900}) == (total_w, "silicon")


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("fault", ["unreadable", "absent", "frozen"])
def test_failed_socket_is_named_once_and_modelled(tmp_path, fault, is_late):
    node = Node(tmp_path, {FIRST: "package-0", SECOND: "package-1", THIRD: "psys"})
    for cpu in range(2):
        node.write(f"devices/system/cpu/cpu{cpu}/topology/physical_package_id", cpu)
    if is_late:
        assert node.start().draw({FIRST: 50, SECOND: 70, THIRD: 9}) == (120, "silicon")
    if fault == "unreadable":
        node.machine.set(SECOND, "")
    elif fault == "absent":
        shutil.rmtree(node.machine.host.powercap / SECOND)
    if not is_late:
        node.start()
    for _ in range(3):
        assert node.draw({FIRST: 50, THIRD: 9}, seconds=10) == (MODELLED_W, "modelled")
    (warning,) = node.warnings
    assert f"package-1 is {'not advancing' if fault == 'frozen' else 'unreadable'}" in warning


def test_counter_that_catches_up_is_not_added_to_the_model(tmp_path):
    node = Node(tmp_path, {FIRST: "package-0"}).start()
    assert [node.draw({FIRST: w})[0] for w in (50, 0, 100, 50)] == [50, MODELLED_W, MODELLED_W, 50]


@pytest.mark.parametrize("seed", range(5))
def test_failing_dies_never_multiply_a_shared_counter(tmp_path, seed):
    rng, dies = random.Random(seed), (FIRST, SECOND, THIRD)
    node = Node(tmp_path, {die: f"package-0-die-{n}" for n, die in enumerate(dies)})
    for die in dies:
        node.machine.set(die, 0 if die == SECOND else rng.choice([0, ""]))
    node.start()
    for second in range(1, 100):
        for die in dies:
            if (chance := rng.random()) < 0.9 or second > 95:
                node.machine.set(die, second * 50 * J)
            elif chance < 0.95:
                node.machine.set(die, rng.choice(["", "-1", "0x10", "9" * 30]))
        watts, _ = node.draw({})
        assert watts in {50, MODELLED_W}
    assert watts == 50


def test_daemon_adopts_counters_that_appear_late(tmp_path):
    node = Node(tmp_path, {}).start()
    node.machine.zone(FIRST, "package-0", 500 * J)
    assert node.draw({FIRST: 50}, seconds=10) == (MODELLED_W, "modelled")
    assert node.draw({FIRST: 50}) == (50, "modelled")
    while node.clock.now_ns < 2 * HOUR_NS:
        node.draw({FIRST: 50}, seconds=100)
    assert node.draw({FIRST: 50}) == (50, "silicon")


def test_partial_sum_is_not_silicon_before_the_stuck_timeout(tmp_path):
    node = Node(tmp_path, {FIRST: "package-0", SECOND: "package-1"}).start()
    node.clock.advance(S // 100)
    node.machine.add(FIRST, J)
    assert node.meter.read().provenance == "modelled"
    assert node.draw({FIRST: 50, SECOND: 70}) == (121, "silicon")  # It was only late.
