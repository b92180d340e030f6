"""The supervisor polls an idle command less often.

The test bounds the number of reports, which a slow machine can only reduce.
"""

from __future__ import annotations

import pytest

from executor.meters import AVAILABLE_METERS
from maxwell.executor.handle import SupervisorHandle

UNLIMITED_NS = 1 << 62
SLEEP_S = 3


@pytest.mark.parametrize("meter", [meter for meter in AVAILABLE_METERS if meter != "process-group"])
def test_polling_backs_off_for_idle_command(meter: str) -> None:
    supervisor = SupervisorHandle()
    supervisor.prepare(["sleep", str(SLEEP_S)], meter=meter, is_held=True)
    count = 0
    while not supervisor.closed:
        for report in supervisor.read():
            count += report[0] == "used"
            if report[0] in {"ready", "used"}:
                supervisor.allow(UNLIMITED_NS, 0)
    supervisor.close()
    assert count <= 4 * SLEEP_S
