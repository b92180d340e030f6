"""Points Maxwell at the fake powercap tree in `$FAKE_RAPL`, and advances `package-0` when read.

The simulated machine draws 10 W when idle, plus 20 W per busy core of the real host.
"""

import os
import time
from pathlib import Path

from maxwell.energy.host_paths import HostPaths
from maxwell.energy.sources.rapl_zones import Zone

POWERCAP = Path(os.environ["FAKE_RAPL"])
read_counter = Zone.read


def advance_and_read(zone):
    if zone.domain != "package-0":
        return read_counter(zone)
    staged = POWERCAP.with_name(f"counter-{os.getpid()}")
    staged.write_text(str((10 * time.monotonic_ns() + 20 * HostPaths().busy_ns()) // 1_000))
    staged.replace(zone.counter)
    return read_counter(zone)


Zone.read = advance_and_read
HostPaths.powercap = POWERCAP
HostPaths.socket_ids = lambda _: {0}
