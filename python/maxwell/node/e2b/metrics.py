"""Samples a sandbox's processor, memory and disk use, as its guest sees them."""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from maxwell.node.e2b.bodies import timestamp
from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.guest_commands import run_command
from maxwell.records.api.exec_models import ExecRequest

if TYPE_CHECKING:
    from maxwell.node.e2b.sandbox import Sandbox

_SCRIPT: Final = (
    "cd /sys/fs/cgroup/command && cpu() { read _ used < cpu.stat; read up _ < /proc/uptime; "
    "echo $used ${up%.*}${up#*.}; } && cpu && sleep 0.25 && cpu && cat memory.current && "
    "sed -n 's/^file //p' memory.stat && stat -f -c '%S %b %f' /"
)
_NUMBER_COUNT: Final = 9


async def sample_metrics(sandbox: Sandbox, now_s: int) -> dict[str, object]:
    """Returns one of E2B's metric records; raises `E2bError`."""
    request = ExecRequest(command=["/bin/sh", "-c", _SCRIPT], timeout_ms=30_000)
    outcome = await run_command(sandbox, request)
    numbers = [int(text) for text in re.findall(r"\d{1,18}", outcome.output)]
    if outcome.exit_code or len(numbers) != _NUMBER_COUNT:
        message = f"failed to read the sandbox's metrics: {outcome.output[:200]}"
        raise E2bError(HTTPStatus.INTERNAL_SERVER_ERROR, message)
    first_us, first_cs, last_us, last_cs, memory, cache, block_bytes, blocks, free = numbers
    capacity_us = max(1, last_cs - first_cs) * 10_000 * sandbox.settings.cores
    return {
        "timestamp": timestamp(now_s * 1_000),
        "timestampUnix": now_s,
        "cpuCount": sandbox.settings.cores,
        "cpuUsedPct": min(100.0, round(100 * (last_us - first_us) / capacity_us, 1)),
        "memUsed": memory - cache,
        "memCache": cache,
        "memTotal": sandbox.settings.memory_max_bytes,
        "diskUsed": (blocks - free) * block_bytes,
        "diskTotal": blocks * block_bytes,
    }
