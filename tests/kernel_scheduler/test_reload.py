"""Tests when an ejected scheduler is reloaded, and how CPUs are described to it. Loads nothing."""

from types import SimpleNamespace

from maxwell.engine.kernel.ejection import EjectionMonitor
from maxwell.engine.kernel.loader import ANY_NODE, Place, read_places
from maxwell.errors import NodeError

HOTPLUG = "unregistered from the main kernel: cpu 1 going offline, exiting scheduler"
STALL = "runnable task stall: sh[7] failed to run for 31.2s"


class FakeNode:
    """Stands in for both the engine and the cell pool."""

    def __init__(self):
        self.clock = SimpleNamespace(elapsed_ns=0)
        self.journal = SimpleNamespace(event=lambda name, *_, **__: self.events.append(name))
        self.events, self.warnings = [], []
        self.warn = self.warnings.append
        self.stopping = self.ejection_reason = None
        self.ejection_dump, self.failures = "", 0
        self.monitor = EjectionMonitor(self, self)

    def reload_scheduler(self):
        if self.failures:
            self.failures -= 1
            raise NodeError("failed to load the kernel scheduler", code="MX2208")
        self.ejection_reason = None

    def seconds_until_reload(self, reason):
        self.ejection_reason = reason
        for seconds in range(4_000):
            self.monitor.poll()
            if self.ejection_reason is None:
                return seconds
            self.clock.elapsed_ns += 10**9
        return None


def test_delay_doubles_except_after_hotplug_and_is_forgotten_after_an_hour():
    node = FakeNode()
    delays = [node.seconds_until_reload(x) for x in (HOTPLUG, STALL, HOTPLUG, *[STALL] * 7)]
    assert delays == [1, 60, 1, 120, 240, 480, 960, 1_920, 3_600, 3_600]
    assert node.events == ["scheduler_ejected", "scheduler_reloaded"] * len(delays)
    node.clock.elapsed_ns += 3_600 * 10**9
    assert node.seconds_until_reload(STALL) == 60


def test_failed_reload_is_retried_later():
    node = FakeNode()
    node.failures = 2
    assert node.seconds_until_reload(HOTPLUG) == 1 + 60 + 120
    assert node.events == ["scheduler_ejected", "scheduler_reloaded"]
    assert len(node.warnings) == 3


def test_stopping_node_does_not_reload():
    node = FakeNode()
    node.stopping = "killed"
    assert node.seconds_until_reload(HOTPLUG) is None


def test_domains_are_numbered_by_their_first_online_cpu(tmp_path):
    for cpu, (shared, node) in enumerate(
        [("0,3", 0), ("1", 0), ("2,4", 1), ("0,3", 0), ("2,4", 1)]
    ):
        cache = tmp_path / f"cpu{cpu}/cache/index3"
        cache.mkdir(parents=True)
        (cache / "shared_cpu_list").write_text(f"{shared}\n")
        (tmp_path / f"cpu{cpu}/node{node}").mkdir()
    (tmp_path / "cpu1/online").write_text("0\n")
    (tmp_path / "cpu2/online").write_text("1\n")
    first, second = Place(0, 0, is_online=True), Place(1, 1, is_online=True)
    absent = Place(0, ANY_NODE, is_online=False)
    assert read_places(6, tmp_path) == [first, absent, second, first, second, absent]
