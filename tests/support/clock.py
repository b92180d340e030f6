"""A clock whose readings a test controls."""

import time

from maxwell.util.clock import Clock


class FakeClock(Clock):
    """Takes boot and monotonic time from `boot_ns`, and wall time from `wall_ns` or the same."""

    def __init__(self, boot_ns, wall_ns=None, boot_id=""):
        self._boot_ns, self._wall_ns, self._boot_id = boot_ns, wall_ns or boot_ns, boot_id

    def monotonic_ns(self):
        return self._boot_ns()

    def boot_ns(self):
        return self._boot_ns()

    def wall_ns(self):
        return self._wall_ns()

    def boot_id(self):
        return self._boot_id

    def sleep(self, duration_s):
        time.sleep(duration_s)
