"""Tests that hostile guests cannot stall the node, unbalance the ledger or harm other guests.

Each hostile module shares a cell with two identical, equally funded honest guests. Runs use virtual
time for exact results. Modules that target real time or memory also run on the real clock, where
status updates must continue. The honest guests are compared with each other and with a baseline
run, never with elapsed time.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from maxwell.errors import GuestError
from support.fleets import Run, consumed, process, run
from support.guests import hostile, hostile_expected, hostile_names, write

pytestmark = pytest.mark.native

HONEST = ("one", "two")
DURATION_MS = 600
REAL_TIME_ATTACKS = (
    "host_call_flood",
    "infinite_recursion",
    "iovec_griefing",
    "memory_fill",
    "random_flood",
    "report_flood",
    "tiny_slices",
)
"""Attacks on CPU time, memory and host calls whose effects appear only in real time."""

SLOW_REAL_TIME_ATTACKS = (
    "bulk_chain",
    "empty_loop",
    "exception_storm",
    "memory_copy",
    "memory_grow_loop",
    "sleep_extremes",
    "table_grow_loop",
)
"""Additional real-time attacks, run only in the slow suite."""


def fleet(
    folder: Path, attack: str | None, *, horizon: str = "5 J", rewards: list[str] | None = None
) -> list[dict[str, object]]:
    honest: list[dict[str, object]] = [
        process("one", "samples:spin.wasm", funds="20 J", horizon=horizon),
        process("two", "samples:spin.wasm", funds="20 J", horizon=horizon),
    ]
    if attack is None:
        return honest
    keys: dict[str, object] = {"funds": "3 J", "horizon": "750 mJ", "rewards": rewards or []}
    return [process("attacker", write(folder, attack, hostile(attack)), **keys), *honest]


def assert_defended(result: Run, attack: str) -> None:
    attacker = result["attacker"]
    assert attacker.outcome in hostile_expected(attack), attacker.reason
    # The attacker's charges and refund add up to exactly its own 3 J of funds.
    assert attacker.paid_credits + attacker.returned_credits == 3_000_000
    assert attacker.uncollected_uj <= 0.05 * max(attacker.energy_uj, 100_000)
    one, two = (result[name] for name in HONEST)
    for record in (one, two):
        assert record.outcome == "deadline"
        assert record.uncollected_uj == 0
    shares = [record.energy_uj / record.paid_credits for record in (one, two)]
    assert abs(shares[0] - shares[1]) <= 0.05 * shares[0]
    slices = [record.slices / record.paid_credits for record in (one, two)]
    assert abs(slices[0] - slices[1]) <= 0.05 * slices[0]


@cache
def without_attacker() -> Run:
    return run(fleet(Path(), None), duration=f"{DURATION_MS} ms")


@pytest.mark.slow
@pytest.mark.parametrize("attack", hostile_names())
def test_an_attack_in_virtual_time(tmp_path: Path, attack: str) -> None:
    expected = hostile_expected(attack)
    try:
        result = run(fleet(tmp_path, attack), duration=f"{DURATION_MS} ms")
    except GuestError as error:
        refusal = error
    else:
        refusal = None
        assert_defended(result, attack)
        assert_honest_prices(result)
    if refusal is not None:
        assert "refused" in expected, refusal
        assert refusal.code in {"MX1203", "MX1204", "MX1205", "MX1206"}, refusal
        assert "process 'attacker'" in str(refusal)
        assert refusal.hint


def assert_honest_prices(result: Run) -> None:
    assert len(result.views) == DURATION_MS // 100
    # The attacker's demand may raise the price, but honest guests never pay more than their bid of
    # twice the cost price.
    alone = without_attacker()
    for name in HONEST:
        mine, before = result[name], alone[name]
        assert mine.energy_uj / mine.paid_credits >= 0.48 * before.energy_uj / before.paid_credits
        assert mine.energy_uj + mine.premium_credits <= 2 * mine.energy_uj + mine.slices


@pytest.mark.alone
@pytest.mark.parametrize(
    "attack",
    [
        REAL_TIME_ATTACKS[0],
        *(pytest.param(name, marks=pytest.mark.slow) for name in REAL_TIME_ATTACKS[1:]),
        *(pytest.param(name, marks=pytest.mark.slow) for name in SLOW_REAL_TIME_ATTACKS),
    ],
)
def test_an_attack_on_the_real_clock(tmp_path: Path, attack: str) -> None:
    result = run(
        fleet(tmp_path, attack, rewards=["primes"]),
        deterministic=False,
        # Prices are randomised, so use many short slices to make their averages converge.
        slice="100 us",
        duration="200 s",
        until=consumed(4.5),
        sponsors=[{"name": "academy", "escrow": "1 J"}],
        rewards=[{"name": "primes", "sponsor": "academy", "resolver": "prime", "pays": "1 mJ"}],
        out=tmp_path / "run",
    )
    assert_defended(result, attack)
    assert result.report.credits.escrowed == 1_000_000
    # The node stayed responsive: at least half of its ten updates per second arrived.
    assert len(result.views) >= result.views[-1].elapsed_ns // 200_000_000
    assert sum(f.stat().st_size for f in (tmp_path / "run").rglob("*") if f.is_file()) < 64 << 20
    # CPU time is billed to processes, so the attacker cannot shift its cost to the system.
    model, cells = result.report.record.model, result.report.record.cells
    spent_uj = model.cpu_energy_uj(sum(cell.cpu_ns for cell in cells))
    assert result.report.energy.processes >= 0.75 * spent_uj


@pytest.mark.slow
@pytest.mark.parametrize("attack", ["deep_recursion", "divide_by_zero", "unreachable"])
def test_trap_terminates_only_its_process(tmp_path: Path, attack: str) -> None:
    module = write(tmp_path, attack, hostile(attack))
    result = run(
        [process("bad", module, count=20, funds="10 mJ"), *fleet(tmp_path, None)],
        duration="500 ms",
    )
    assert list(result.outcomes.values()).count("trapped") == 20
    assert result["one"].outcome == "deadline"


@pytest.mark.slow
def test_a_hundred_attackers_at_once(tmp_path: Path) -> None:
    """Two honest guests get equal shares beside 100 low-budget attackers of five types."""
    attackers = [
        process(name.replace("_", "-"), write(tmp_path, name, hostile(name)), count=20,
                funds="20 mJ", horizon="5 mJ")
        for name in ("tiny_slices", "host_call_flood", "infinite_recursion", "table_grow_loop",
                     "random_flood")
    ]  # fmt: skip
    result = run([*attackers, *fleet(tmp_path, None)], duration="2 s")
    one, two = (result[name] for name in HONEST)
    assert abs(one.energy_uj - two.energy_uj) <= 0.05 * one.energy_uj
    paid = sum(p.paid_credits + p.returned_credits for p in result.report.record.processes)
    assert paid == 100 * 20_000 + 40_000_000


@pytest.mark.slow
def test_sybil_processes_gain_no_advantage(tmp_path: Path) -> None:
    """Sybil attack: fifty processes gain no advantage over one with the same total funds."""
    result = run(
        [
            process("sybil", "samples:spin.wasm", account="a", count=50, horizon="5 J"),
            process("one", "samples:spin.wasm", account="b", horizon="5 J"),
        ],
        accounts=[{"name": "a", "funds": "20 J"}, {"name": "b", "funds": "20 J"}],
        duration="2 s",
    )
    sybil = sum(p.energy_uj for p in result.report.record.processes if p.account == "a")
    assert sybil <= 1.05 * result["one"].energy_uj


def test_host_calls_reject_out_of_bounds_pointers(tmp_path: Path) -> None:
    """The guest exits with the number of the first invalid call that succeeds, or 0 if none."""
    module = write(tmp_path, "p", hostile("bad_pointers"))
    assert run([process("p", module)], duration="1 s")["p"].exit_code == 0


@pytest.mark.slow
def test_transfer_cannot_steal_credits(tmp_path: Path) -> None:
    """Only call 6, a transfer to a nonexistent PID, may be accepted, and it is refunded."""
    module = write(tmp_path, "thief", hostile("transfer_theft"))
    result = run([process("victim", "samples:spin.wasm"), process("thief", module)], duration="1 s")
    assert result["thief"].exit_code in (0, 6)
    for record in result.report.record.processes:
        assert record.paid_credits + record.returned_credits == 20_000_000
