"""Soak test: the daemon survives an hour of hostile modules without leaking memory.

Each round runs every hostile module that passes admission, with timed metering and random budgets
and deadlines, beside two well-behaved modules. The latter must produce correct output, and every
process must get a receipt.
"""

from __future__ import annotations

import random
import re
import time
from pathlib import Path
from statistics import median

import pytest

from maxwell.audit.run import audit_folder
from support.guests import hostile, hostile_expected, hostile_names, write
from support.node.daemon_process import DaemonProcess
from support.program import cells_of
from support.sizes import sized

pytestmark = pytest.mark.native

ATTACKS = [name for name in hostile_names() if "refused" not in hostile_expected(name)]
SOAK_S = sized(small=120, large=3_600)
PRIMES_BELOW_2_000_000 = "148933"

WARM_ROUNDS = 100
"""Warm-up rounds, during which the instance pool grows to 64 resident memories and heaps."""
MEMORY_GROWTH_KIB_MAX = 16 << 10


def resident_kib(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    (found,) = re.findall(r"^VmRSS:\s+(\d+) kB$", status, re.MULTILINE)
    return int(found)


def run_round(node: DaemonProcess, modules: dict[str, str], rng: random.Random) -> None:
    """Runs each hostile module once; checks outcomes and the well-behaved modules' output."""
    submit = node.client.submit
    honest = [
        submit("samples:sieve.wasm", args=["2000000", "100"], funds="100 J", bid=2.0)
        for _ in range(2)
    ]
    attackers = {
        name: submit(
            module,
            funds=f"{rng.randrange(20, 1_000)} mJ",
            deadline=f"{rng.randrange(5, 200)} ms",
        )
        for name, module in modules.items()
    }
    for name, attacker in attackers.items():
        ending = attacker.wait()
        assert ending.outcome in hostile_expected(name) | {"deadline", "bankrupt"}, (name, ending)
    for process in honest:
        assert process.wait().outcome == "finished", process.ending
        assert PRIMES_BELOW_2_000_000 in "".join(process.logs())


@pytest.mark.slow
@pytest.mark.tier("ci", cases=["a round"])
@pytest.mark.parametrize(
    "seconds",
    [0, pytest.param(SOAK_S, marks=pytest.mark.timeout(SOAK_S + 900))],
    ids=["a round", "soak"],
)
def test_daemon_survives_hostile_modules(seconds: int, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('[node]\nmetering = "timed"\n')
    modules = {name: write(tmp_path, name, hostile(name)) for name in ATTACKS}
    rng = random.Random(1)
    memory: list[int] = []
    end = time.monotonic() + seconds
    with DaemonProcess(tmp_path / "node", str(file), "--budget", "1 MJ") as node:
        cells = cells_of(node.pid)
        while not memory or time.monotonic() < end:
            run_round(node, modules, rng)
            assert cells_of(node.pid) == cells, "no cell was started anew"
            memory.append(sum(map(resident_kib, cells)))
    assert node.returncode == 0
    warm = memory[WARM_ROUNDS:]
    quarter = len(warm) // 4
    if quarter:
        assert median(warm[-quarter:]) <= median(warm[:quarter]) + MEMORY_GROWTH_KIB_MAX
    audit = audit_folder(node.state)
    assert audit.holds, audit.violation
    (receipts,) = (check.detail for check in audit.checks if check.name == "receipts")
    assert f" of {len(memory) * (len(ATTACKS) + 2):,} processes " in receipts
