"""The supervisor polls an idle command less often.

The test bounds the number of reports, which a slow machine can only reduce.
"""

from __future__ import annotations

import pytest

from executor.meters import AVAILABLE_METERS
from maxwell.executor.handle import SupervisorHandle
from maxwell.util.fdio import wait_readable
from support.program import HANG_S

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
            if report[0] == "ready":
                supervisor.allow(UNLIMITED_NS, 0)
    supervisor.close()
    assert count <= 4 * SLEEP_S


def test_scheduled_command_is_reported_without_replies() -> None:
    supervisor = SupervisorHandle()
    supervisor.prepare(["sh", "-c", "while :; do :; done"], is_held=True)
    while not any(report[0] == "ready" for report in supervisor.read()):
        assert not supervisor.closed
    supervisor.allow(UNLIMITED_NS, 0)
    count = 0
    try:
        while count < 3:
            assert wait_readable(supervisor.fileno(), timeout_s=HANG_S)
            assert not supervisor.closed
            count += sum(report[0] == "used" for report in supervisor.read())
    finally:
        supervisor.close()
