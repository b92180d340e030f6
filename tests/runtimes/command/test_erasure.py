"""Commands are measured, and optionally taxed, on the memory that they release."""

import sys

import pytest

import maxwell
from maxwell.engine.direct.usage_counters import CommandSlot
from maxwell.runtimes.command.handle import Erasure

MIB = 1 << 20
PRELUDE = """
import mmap, os, time
MIB = 1 << 20
def block(mebibytes, advice=mmap.MADV_NOHUGEPAGE):
    memory = mmap.mmap(-1, mebibytes * MIB, flags=mmap.MAP_PRIVATE)
    memory.madvise(advice)
    memory[::4096] = bytes([1]) * (mebibytes * 256)
    return memory
"""
CYCLES = "for _ in range(64): block(2).close()"
METERS = pytest.mark.parametrize("meter", ["", "process-group"])


def run(code, **options):
    argv = [sys.executable, "-IS", "-c", PRELUDE + code]
    done = maxwell.run(argv, **{"budget": "1 kJ", **options})
    assert done.report.conservation_ok
    return done.bill


def released_mib(bill):
    return bill.erased_bits / 8 / MIB


@METERS
def test_cycles_between_samples_are_counted_but_not_taxed(meter, monkeypatch):
    monkeypatch.setenv("MAXWELL_METER", meter)
    bill = run(CYCLES)
    assert released_mib(bill) == pytest.approx(128, rel=0.2)
    assert (bill.tax_credits, bill.tax_unpaid) == (0, 0)
    assert bill.paid_credits == bill.energy_uj + bill.rent_credits


@pytest.mark.slow
@METERS
def test_huge_pages_are_taxed_at_their_size(meter, monkeypatch):
    monkeypatch.setenv("MAXWELL_METER", meter)
    bill = run("for _ in range(16): block(8, mmap.MADV_HUGEPAGE).close()", erasure_tax=True)
    assert released_mib(bill) == pytest.approx(128, rel=0.2)
    assert bill.tax_credits == pytest.approx(4_096 * released_mib(bill), abs=4)


@pytest.mark.slow
@METERS
def test_memory_shared_with_children_is_released_once_at_exit(meter, monkeypatch):
    monkeypatch.setenv("MAXWELL_METER", meter)
    bill = run(
        "memory = block(128)\n"
        "if os.fork(): os.wait()\n"
        "else: memory.find(b'absent'); time.sleep(0.3)\n"
        "os._exit(0)"
    )
    assert released_mib(bill) == pytest.approx(128, rel=0.2)
    assert bill.freed_bits < bill.erased_bits / 5


@pytest.mark.slow
def test_page_cache_is_not_erasure(tmp_path):
    code = "with open('data', 'wb') as file:\n    for _ in range(2048): file.write(bytes(32768))"
    assert released_mib(run(code, cwd=tmp_path)) < 16


@pytest.mark.slow
def test_tax_exhausts_a_budget():
    bill = run("while True: block(2).close()", budget="1 J", erasure_tax=True)
    assert bill.outcome == "bankrupt"
    assert bill.tax_credits + bill.tax_unpaid == pytest.approx(4_096 * released_mib(bill), abs=4)


def test_tax_shortfall_is_paid_from_later_funds():
    slot = CommandSlot(pid=1, purse=5_000)
    slot.record_erasure(Erasure(freed_bytes=2 * MIB))
    assert (slot.pay_tax(1_000), slot.purse) == (4_192, 1_000)
    slot.fund(10_000)
    assert (slot.pay_tax(1_000), slot.tax) == (0, 8_192)
