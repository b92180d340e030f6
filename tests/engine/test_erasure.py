"""Tests the erasure tax and its trade-off with memory rent, in virtual time.

Erasure is taxed by tier, discarding pages lowers rent, and beyond the break-even time keeping
memory costs more than discarding it.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from maxwell.config import load_fleet
from maxwell.engine.runner.fleet import run_fleet
from maxwell.records.report_json import erased_bits_by_tier
from maxwell.records.run_metrics import ProcessRecord
from maxwell.views.exit_explanation import explain_process
from support.fleets import process, run
from support.guests import IMPORTS, REPOSITORY, program, wasm, write

pytestmark = [pytest.mark.slow, pytest.mark.native]

MIB = 1 << 20
TAX_PER_MIB = 4096
RENT_PER_MIB_S = 400


@pytest.mark.tier("test")
def test_erasure_tax_applies_to_freed_but_not_reused_memory(tmp_path: Path) -> None:
    rounds, records = 100, 4096
    arguments = [str(rounds), str(records)]
    both = run(
        [
            process("tidy", "samples:tidy.wasm", args=arguments, funds="2 J"),
            process("churner", "samples:churner.wasm", args=arguments, funds="2 J"),
        ],
        out=tmp_path,
        budget="4 J",
        duration="20 s",
    )
    tidy, churner = both["tidy"], both["churner"]
    assert (tidy.outcome, churner.outcome) == ("finished", "finished")
    words = [both.output[name, "stdout"].split()[-1] for name in ("tidy", "churner")]
    assert words[0] == words[1], "the same work"
    batch_bits = 2 * records * 4 * 8
    assert tidy.freed_bits == batch_bits
    assert churner.freed_bits == rounds * batch_bits
    for record in (tidy, churner):
        by_tier = erased_bits_by_tier(record)
        assert sum(by_tier.values()) == record.erased_bits
        assert by_tier["t1"] == record.freed_bits
        tax_before_exit = (record.freed_bits + record.discarded_bits) // 2048
        assert record.tax_credits == tax_before_exit + by_tier["death"] // 2048
    assert churner.tax_credits > 5 * tidy.tax_credits
    # Exclude the auction premium: only energy, rent and tax depend on the program itself.
    bills = [record.paid_credits - record.premium_credits for record in (tidy, churner)]
    assert bills[1] > 1.3 * bills[0], bills
    facts = " ".join(explain_process(both.report, "churner").what_happened)
    assert "freed" in facts
    died = {event.text("process"): event for event in both.events("died")}
    assert died["churner"].integer("freed_bits") == churner.freed_bits


@pytest.mark.parametrize(("seconds", "keeping_costs_more"), [(5, False), (20, True)])
def test_keeping_memory_costs_more_beyond_break_even_time(
    seconds: int, keeping_costs_more: bool
) -> None:
    pauses, mib = 3, 4
    bills: dict[str, ProcessRecord] = {}
    for kind in ("keep", "discard"):
        arguments = [kind, str(pauses), str(seconds), str(mib)]
        solo_run = run(
            [process("hoarder", "samples:hoarder.wasm", args=arguments, funds="3 J")],
            budget="3 J",
            duration="120 s",
        )
        assert solo_run["hoarder"].outcome == "finished"
        bills[kind] = solo_run["hoarder"]
    keep, discard = bills["keep"], bills["discard"]
    assert keep.discarded_bits == 0
    # The cache is discarded once per pause, except for partial pages at its ends.
    discarded_mib = discard.discarded_bits / 8 / MIB
    assert pauses * mib * 0.99 < discarded_mib <= pauses * mib
    saved_rent = keep.rent_credits - discard.rent_credits
    expected = pauses * seconds * mib * RENT_PER_MIB_S
    assert 0.9 * expected < saved_rent <= 1.01 * expected
    # A retained cache is taxed once, at exit; a discarded one after each use.
    more_tax = discard.tax_credits - keep.tax_credits
    assert more_tax == pytest.approx((pauses - 1) * mib * TAX_PER_MIB, rel=0.02)
    per_use = (saved_rent / pauses, discarded_mib / pauses * TAX_PER_MIB)
    assert (per_use[0] > per_use[1]) is keeping_costs_more


def test_rent_for_leaked_memory_grows_superlinearly() -> None:
    few, many = (
        run(
            [process("leaker", "samples:leaker.wasm", args=[jobs, "2", "512"], funds="3 J")],
            budget="3 J",
            duration="120 s",
        )["leaker"]
        for jobs in ("10", "20")
    )
    assert many.freed_bits == few.freed_bits == 0
    memory_rents = [record.rent_credits - 2_000 * record.died_ns // 10**9 for record in (few, many)]
    assert memory_rents[1] > 3 * memory_rents[0], "twice the jobs, almost four times the rent"


GROW = "(drop (memory.grow (i32.const 32)))"


def test_discarded_pages_count_again_when_they_are_touched(tmp_path: Path) -> None:
    """Rent falls after a discard and rises when the pages are reused.

    Three guests fill 1 MiB and sleep for 20 s. One discards the memory, one discards it and refills
    it after 10 s, and one keeps it.
    """
    sleep = "(drop (call $sleep (i64.const {}000000000)))"
    discard = "(drop (call $discard (i32.const 65536) (i32.const 1048576)))"
    fill = "(memory.fill (i32.const 65536) (i32.const 7) (i32.const 1048576))"
    naps = sleep.format(1) * 10
    away = program(GROW + fill + discard + naps + naps)
    back = program(GROW + fill + discard + naps + fill + naps)
    kept = program(GROW + fill + naps + naps)
    rents: list[int] = []
    for name, module in (("away", away), ("back", back), ("kept", kept)):
        path = write(tmp_path, name, module)
        solo_run = run([process(name, path, funds="1 J")], budget="1 J", duration="60 s")
        assert solo_run[name].outcome == "finished", solo_run[name].reason
        rents.append(solo_run[name].rent_credits)
    assert rents[2] - rents[0] == pytest.approx(20 * RENT_PER_MIB_S, rel=0.01)
    # Rent resumes at the next residency check, at most one second after the write.
    assert 8.8 * RENT_PER_MIB_S <= rents[1] - rents[0] <= 10.1 * RENT_PER_MIB_S


def test_a_discard_of_zeros_is_free_and_data_stays_zero(tmp_path: Path) -> None:
    """Discarded pages read as zero, including the module's data segments."""
    discard = "(drop (call $discard (i32.const 0) (i32.const 65536)))"
    code = f"{discard} {discard} (call $exit (i32.load (i32.const 5000)))"
    path = write(tmp_path, "data", program(code, data='(data (i32.const 5000) "abcd")'))
    solo_run = run([process("data", path, funds="1 J")], budget="1 J", duration="5 s")["data"]
    assert (solo_run.outcome, solo_run.exit_code) == ("finished", 0)
    assert solo_run.discarded_bits == 4096 * 8, "one page held something, once"
    assert solo_run.erased_bits == solo_run.discarded_bits


FREES = f"""(module {IMPORTS}
  (func $free (export "__rust_dealloc") (param i32 i32 i32))
  (func (export "_start")
    (loop $on
      (call $free (i32.const 64) (i32.const 32768) (i32.const 1))
      (br $on))))"""


def test_unpaid_erasure_tax_causes_bankruptcy(tmp_path: Path) -> None:
    path = write(tmp_path, "frees", wasm(FREES))
    solo_run = run([process("frees", path, funds="200 mJ")], budget="200 mJ", duration="20 s")
    frees = solo_run["frees"]
    assert frees.outcome == "bankrupt"
    assert "erasure tax" in frees.reason
    assert frees.tax_unpaid > 0
    assert frees.rent_unpaid == 0
    assert frees.tax_credits > frees.energy_uj - frees.uncollected_uj
    explained = explain_process(solo_run.report, "frees")
    assert "erasure tax" in " ".join(explained.what_happened)


def test_a_module_may_not_export_the_counter(tmp_path: Path) -> None:
    from maxwell.errors import GuestError

    text = (
        '(module (memory (export "memory") 1) '
        '(global (export "maxwell:freed-bytes") (mut i64) (i64.const 0)) (func (export "_start")))'
    )
    path = write(tmp_path, "cheat", wasm(text))
    with pytest.raises(GuestError, match="maxwell:freed-bytes"):
        run([process("cheat", path, funds="1 J")], budget="1 J", duration="1 s")


def test_erasure_example_shows_tax_and_rent_trade_off() -> None:
    fleet = load_fleet(
        REPOSITORY / "examples" / "erasure.toml", node_overrides={"deterministic": True}
    )
    report = run_fleet(fleet)
    processes = report.processes
    assert {p.outcome for p in processes.values()} == {"finished"}
    assert processes["churner"].tax_credits > 5 * processes["tidy"].tax_credits
    kept, discarded = processes["cache-kept"], processes["cache-discarded"]
    memory_cost = [p.rent_credits + p.tax_credits for p in (kept, discarded)]
    assert memory_cost[0] > memory_cost[1]


@pytest.mark.parametrize("wait", ["sleep", "bid"])
def test_reused_pages_are_charged_rent_while_guest_waits(tmp_path: Path, wait: str) -> None:
    """A guest cannot avoid rent by discarding pages, writing to them and then sleeping."""
    waiting = {
        "sleep": "(drop (call $sleep (i64.const 8000000000)))",
        "bid": "(drop (call $bid (i64.const 1))) (drop (call $sleep (i64.const 8000000000)))",
    }[wait]
    write_all = f"""(local.set $p (i32.const 65536))
        (loop $on
          (i32.store (local.get $p) (i32.const 7))
          (local.set $p (i32.add (local.get $p) (i32.const 4096)))
          (br_if $on (i32.lt_u (local.get $p) (i32.const {4 * MIB}))))"""
    discard_code = "\n".join(
        f"(drop (call $discard (i32.const {65536 + k * MIB}) (i32.const {MIB})))" for k in range(3)
    )

    def guest(first: str) -> bytes:
        imports = IMPORTS.replace('(memory (export "memory") 1)', '(memory (export "memory") 65)')
        return wasm(
            f"""(module {imports} (func (export "_start") (local $p i32)
            {first} {write_all} {waiting}))"""
        )

    both = run(
        [
            process("honest", write(tmp_path, "honest", guest("")), funds="2 J"),
            process("cheat", write(tmp_path, "cheat", guest(discard_code)), funds="2 J"),
        ],
        duration="12 s",
    )
    held = [both[name].memory_byte_ns for name in ("honest", "cheat")]
    assert held[0] > 4 * MIB * 8_000_000_000
    assert held[1] > 0.99 * held[0]


def constants(at: int, pages: int) -> str:
    return f'(data (i32.const {at}) "{"x" * (pages * 4096)}")'


@pytest.mark.parametrize(
    ("data", "code", "pages"),
    [
        (constants(65536, 1024), "", 1024),
        (constants(4096, 1) + constants(4 * MIB + 5, 1), "", 3),
        (constants(MIB, 256), "(i32.store (i32.const 3000000) (i32.const 7))", 257),
        (
            constants(MIB, 256),
            "(memory.fill (i32.const 1048576) (i32.const 0) (i32.const 4096))",
            255,
        ),
        ("", "(i32.store (i32.const 0) (i32.const 7)) (drop (memory.grow (i32.const 100)))", 1),
    ],
    ids=["constants", "far apart", "beside others", "wiped", "none"],
)
def test_both_modes_tax_the_same_pages(tmp_path: Path, data: str, code: str, pages: int) -> None:
    """Data segments are taxed whether or not the host ever paged them in."""
    module = f'(module (memory (export "memory") 80) {data} (func (export "_start") {code}))'
    path = write(tmp_path, "guest", wasm(module))
    for deterministic in (True, False):
        solo_run = run(
            [process("guest", path, funds="1 J")], budget="1 J", deterministic=deterministic
        )["guest"]
        assert (solo_run.outcome, solo_run.erased_bits) == ("finished", pages * 4096 * 8), (
            deterministic
        )
