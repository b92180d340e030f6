"""A machine's clock, which follows the virtual time of the event loop."""

from maxwell.util.clock import Clock

NS_PER_S = 10**9


class SimulatedClock(Clock):
    """Each machine has its own uptime, and a wall clock that can step."""

    def __init__(self, loop, name, unix_s):
        self._time, self._name = loop.time, name
        self._wall_offset_ns = int(unix_s * NS_PER_S)
        self._boots = 0
        self.reboot()

    def reboot(self, uptime_s=100):
        self._boots += 1
        self._boot_offset_ns = int((uptime_s - self._time()) * NS_PER_S)

    def step(self, step_s):
        self._wall_offset_ns += int(step_s * NS_PER_S)

    def stall(self, duration_s):
        """Lets time pass on this machine alone, as during a blocking call."""
        self._boot_offset_ns += int(duration_s * NS_PER_S)
        self.step(duration_s)

    def monotonic_ns(self):
        return int(self._time() * NS_PER_S) + self._boot_offset_ns

    boot_ns = monotonic_ns

    def wall_ns(self):
        return int(self._time() * NS_PER_S) + self._wall_offset_ns

    def boot_id(self):
        return f"{self._name}-{self._boots}"

    def sleep(self, duration_s):
        raise AssertionError(f"the event loop of node {self._name} would block for {duration_s} s")
