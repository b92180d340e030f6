"""Tests information rewards from the fleet file to the report, in virtual time.

Only good predictions are paid, per bit; no process goes into debt; and all scores can be recomputed
from the event log. A learner and three controls predict a real text, and their scores are checked
with exact arithmetic. Small guests cover each kind of invalid belief.
"""

from __future__ import annotations

import json
import struct
from decimal import Decimal, localcontext
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest

from maxwell.errors import ConfigError
from maxwell.market.recompute_scores import check_public, recompute_bits
from maxwell.records.events import Event
from maxwell.util.fixed_point import ONE
from support.fleets import Run, process, run
from support.guests import REPOSITORY, wasm, write
from support.program import maxwell

pytestmark = [pytest.mark.slow, pytest.mark.native]

TEXT = REPOSITORY / "examples/information/devil.txt"
KAPPA = 36
SPONSORS = [{"name": "reader", "escrow": "4 J"}]

IMPORTS = """
  (import "maxwell" "balance" (func $balance (result i64)))
  (import "maxwell" "believe" (func $believe (param i32 i32 i32) (result i32)))
  (import "maxwell" "observe" (func $observe (param i32 i32 i32) (result i32)))
  (import "maxwell" "report" (func $report (param i32 i32) (result i32)))
  (import "maxwell" "sleep" (func $sleep (param i64) (result i32)))
  (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
  (memory (export "memory") 1)
  (func $expect (param $place i32) (param $wanted i32) (param $found i32)
    (if (i32.ne (local.get $wanted) (local.get $found)) (then (call $exit (local.get $place)))))
"""


def guest(code: str, data: str = "", locals_: str = "") -> bytes:
    return wasm(f'(module {IMPORTS} {data} (func (export "_start") {locals_} {code}))')


def stream(name: str = "text", **options: object) -> dict[str, object]:
    keys: dict[str, object] = {"file": str(TEXT), "pays": f"{KAPPA} uJ", **options}
    return {"name": name, "sponsor": "reader", "resolver": "stream", **keys}


def predictor(name: str, module: str, **keys: object) -> dict[str, object]:
    return process(name, module, **{"funds": "2 J", "rewards": ["text"], **keys})


@pytest.fixture(scope="module")
def market(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """A run of the example's four processes on the first 8,000 bytes of the text."""
    return run_example(tmp_path_factory.mktemp("market"))


def run_example(out: Path) -> Run:
    names = ("learner", "copier", "noise", "looper")
    return run(
        [predictor(name, f"samples:{name}.wasm") for name in names],
        sponsors=SPONSORS,
        rewards=[stream(limit=8_000)],
        duration="600 ms",
        out=out,
    )


def exact_bits(event: Event) -> tuple[Decimal, int]:
    """Returns a block's score in bits, to 60 digits, and the number of scored symbols."""
    import base64

    own, public = (base64.b64decode(event.text(key)) for key in ("own", "public"))
    pairs = zip(struct.iter_unpack("<I", own), struct.iter_unpack("<I", public), strict=True)
    ratio, count = Fraction(1), 0
    for (mine,), (common,) in pairs:
        if mine:
            ratio *= Fraction(mine, common)
            count += 1
    with localcontext() as context:
        context.prec = 60
        difference = Decimal(ratio.numerator).ln() - Decimal(ratio.denominator).ln()
        return difference / Decimal(2).ln(), count


@pytest.mark.tier("test")
def test_the_learner_is_paid_and_ranks_first(market: Run) -> None:
    learner, copier, noise, looper = (
        market[name] for name in ("learner", "copier", "noise", "looper")
    )
    rates = {p.name: p.bits_q32 / p.energy_uj for p in (learner, copier, noise, looper)}
    assert max(rates, key=lambda name: rates[name]) == "learner"
    # On English text, any context model saves at least one bit per byte over order 0.
    assert learner.bits_q32 > 8_000 * ONE
    assert learner.earned_credits == learner.information_credits > learner.energy_uj
    assert (copier.bits_q32, copier.beliefs, copier.earned_credits) == (0, 8_000, 0)
    assert (looper.bits_q32, looper.beliefs, looper.earned_credits) == (0, 0, 0)
    assert (learner.stake_lost_credits, copier.stake_lost_credits) == (0, 0)


def test_random_predictor_loses_stake_without_going_into_debt(market: Run) -> None:
    noise = market["noise"]
    assert noise.bits_q32 < 0
    assert noise.earned_credits == 0
    assert noise.stake_lost_credits > 1_000_000
    for record in market.report.record.processes:
        out = record.paid_credits + record.stake_lost_credits + record.returned_credits
        assert out == 2_000_000 + record.earned_credits, record.name
    earned = sum(p.earned_credits for p in market.report.record.processes)
    lost = sum(p.stake_lost_credits for p in market.report.record.processes)
    assert market.report.credits.escrowed == 4_000_000 - earned + lost


def test_bits_recomputed_from_events_match_report(market: Run) -> None:
    recomputed = recompute_bits(market.events())
    assert set(recomputed) == {"learner", "copier", "noise"}
    for name, found in recomputed.items():
        record = market[name]
        assert found.bits_q32 == record.bits_q32
        assert found.beliefs == record.beliefs
        assert found.due_credits == found.paid_credits == record.information_credits
        assert found.lost_credits == record.stake_lost_credits
    assert market.report.run_dir is not None
    data = json.loads((market.report.run_dir / "report.json").read_text())
    for fields in data["processes"]:
        bits = Decimal(fields["bits_q32"]) / ONE
        assert abs(Decimal(fields["bits"]) - bits) <= Decimal("0.0000005")
        rate = float(bits) * 1e6 / int(fields["energy_uj"])
        assert fields["bits_per_joule"] == pytest.approx(rate)


def test_recorded_bits_match_exact_arithmetic(market: Run) -> None:
    """The error per symbol is below 2^-32 bit, and the public beliefs match the text."""
    text = TEXT.read_bytes()[:8_000]
    events = market.events("belief")
    for event in events[:: len(events) // 12]:
        exact, count = exact_bits(event)
        recorded = Decimal(event.integer("bits_q32")) / ONE
        assert abs(recorded - exact) <= Decimal(count + 1) / ONE
        assert check_public(event, text)
    # The check must fail for a different text.
    assert not check_public(events[-1], text[::-1])


def test_output_files_are_reproducible(market: Run, tmp_path: Path) -> None:
    again = run_example(tmp_path / "again")
    assert market.report.run_dir is not None
    assert again.report.run_dir is not None
    for name in ("report.json", "events.jsonl"):
        one, two = (r.report.run_dir / name for r in (market, again) if r.report.run_dir)
        assert one.read_bytes() == two.read_bytes(), name


def test_corrupt_event_log_is_rejected(market: Run) -> None:
    events = market.events()
    index = next(
        index
        for index, event in enumerate(events)
        if event.name == "belief" and event.text("process") == "learner"
    )
    event = events[index]

    def changed(**fields: object) -> list[Event]:
        bad = Event(event.name, event.t_ns, {**event.fields, **fields})
        return [*events[:index], bad, *events[index + 1 :]]

    for fields in (
        {"question": "other"},
        {"own": "!!"},
        {"own": "AAAA"},
        {"public": ""},
        {"paid_credits": str(10**12)},
        # Fewer bits than were paid for.
        {"own": event.text("public")},
    ):
        with pytest.raises(ConfigError) as caught:
            recompute_bits(changed(**fields))
        assert caught.value.code == "MX1002"


def test_a_second_learner_is_not_paid_for_the_same_bits() -> None:
    """The sponsor pays for a block once, so a later process with equal bits earns nothing."""
    result = run(
        [
            predictor("first", "samples:learner.wasm"),
            predictor("second", "samples:learner.wasm", start_after="300 ms"),
        ],
        sponsors=SPONSORS,
        rewards=[stream(limit=2_000)],
    )
    assert result["first"].bits_q32 == result["second"].bits_q32 > 0
    assert result["first"].earned_credits > 0
    assert result["second"].earned_credits == 0


def test_empty_escrow_closes_prediction_reward() -> None:
    result = run(
        [predictor("learner", "samples:learner.wasm")],
        sponsors=[{"name": "reader", "escrow": "20 mJ"}],
        rewards=[stream()],
    )
    assert result["learner"].outcome == "finished"
    assert result["learner"].earned_credits == 20_000
    assert result["learner"].beliefs < 32_642
    assert result["learner"].beliefs_refused == 1
    assert result.report.credits.escrowed == 0


HALVES = '(data (i32.const 0) "\\00\\00\\00\\80\\00\\00\\00\\80\\ff\\ff\\ff\\ff\\ff\\ff\\ff\\ff")'

MALFORMED = """
    (call $expect (i32.const 1) (i32.const -44) (call $believe (i32.const 5) (i32.const 0) (i32.const 8)))
    (call $expect (i32.const 2) (i32.const -44) (call $believe (i32.const -1) (i32.const 0) (i32.const 8)))
    (call $expect (i32.const 3) (i32.const -35) (call $believe (i32.const 0) (i32.const 0) (i32.const 4)))
    (call $expect (i32.const 4) (i32.const -35) (call $believe (i32.const 0) (i32.const 0) (i32.const 12)))
    (call $expect (i32.const 5) (i32.const -35) (call $believe (i32.const 0) (i32.const 0) (i32.const 0)))
    (call $expect (i32.const 6) (i32.const -18) (call $believe (i32.const 0) (i32.const 8) (i32.const 8)))
    (call $expect (i32.const 7) (i32.const -18) (call $believe (i32.const 0) (i32.const 64) (i32.const 8)))
    (call $expect (i32.const 8) (i32.const -21) (call $believe (i32.const 0) (i32.const 65532) (i32.const 8)))
    (call $expect (i32.const 9) (i32.const -21) (call $believe (i32.const 0) (i32.const -4) (i32.const 8)))
    (call $expect (i32.const 10) (i32.const -44) (call $observe (i32.const 1) (i32.const 0) (i32.const 8)))
    (call $expect (i32.const 11) (i32.const -35) (call $observe (i32.const 0) (i32.const 0) (i32.const 0)))
    (call $expect (i32.const 12) (i32.const -21) (call $observe (i32.const 0) (i32.const -1) (i32.const 8)))
    (call $expect (i32.const 13) (i32.const 0) (call $believe (i32.const 0) (i32.const 0) (i32.const 8)))
    (call $expect (i32.const 14) (i32.const 1) (call $observe (i32.const 0) (i32.const 32) (i32.const 1)))
    (call $expect (i32.const 15) (i32.const 48) (i32.load8_u (i32.const 32)))
"""  # noqa: E501


def test_malformed_predictions_return_errno_and_are_counted(tmp_path: Path) -> None:
    (tmp_path / "coins").write_bytes(b"0110")
    module = write(tmp_path, "bad", guest(MALFORMED, HALVES))
    result = run(
        [predictor("bad", module)],
        sponsors=SPONSORS,
        rewards=[stream(file=str(tmp_path / "coins"), alphabet="01")],
        out=tmp_path / "out",
    )
    bad = result["bad"]
    assert (bad.outcome, bad.exit_code) == ("finished", 0), f"call {bad.exit_code}"
    assert (bad.beliefs, bad.bits_q32, bad.stake_lost_credits) == (1, 0, 0)
    assert bad.beliefs_refused == 12
    reasons = {
        event.text("why"): event.integer("count") for event in result.events("refused_belief")
    }
    assert reasons["the probabilities do not sum to one"] == 2
    assert sum(reasons.values()) == 12 or len(reasons) < len(result.events("refused_belief"))


LATE = """
    (call $expect (i32.const 1) (i32.const 0) (call $believe (i32.const 0) (i32.const 0) (i32.const 8)))
    (call $expect (i32.const 2) (i32.const 1) (call $observe (i32.const 0) (i32.const 32) (i32.const 1)))
    (drop (call $sleep (i64.const 150000000)))
    (call $expect (i32.const 3) (i32.const -73) (call $believe (i32.const 0) (i32.const 0) (i32.const 8)))
    (call $expect (i32.const 4) (i32.const 1) (call $observe (i32.const 0) (i32.const 32) (i32.const 1)))
    (call $expect (i32.const 5) (i32.const 1) (call $observe (i32.const 0) (i32.const 32) (i32.const 1)))
    (call $expect (i32.const 6) (i32.const 1) (call $observe (i32.const 0) (i32.const 32) (i32.const 1)))
    (call $expect (i32.const 7) (i32.const -64) (call $believe (i32.const 0) (i32.const 0) (i32.const 8)))
    (call $expect (i32.const 8) (i32.const 0) (call $observe (i32.const 0) (i32.const 32) (i32.const 1)))
"""  # noqa: E501


def test_predictions_after_deadline_or_end_of_stream_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "coins").write_bytes(b"0110")
    module = write(tmp_path, "late", guest(LATE, HALVES))
    result = run(
        [predictor("late", module)],
        sponsors=SPONSORS,
        rewards=[stream(file=str(tmp_path / "coins"), alphabet="01", deadline="100 ms")],
    )
    late = result["late"]
    assert (late.outcome, late.exit_code) == ("finished", 0), f"call {late.exit_code}"
    assert (late.beliefs, late.beliefs_refused) == (1, 1)


def test_prediction_without_funds_for_stake_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "coins").write_bytes(b"0110")
    code = """(call $expect (i32.const 1) (i32.const -19)
        (call $believe (i32.const 0) (i32.const 0) (i32.const 8)))
        (call $expect (i32.const 2) (i32.const 1)
        (call $observe (i32.const 0) (i32.const 32) (i32.const 1)))"""
    module = write(tmp_path, "poor", guest(code, HALVES))
    result = run(
        [predictor("poor", module, funds="20 mJ")],
        sponsors=SPONSORS,
        rewards=[stream(file=str(tmp_path / "coins"), alphabet="01", pays="2 mJ")],
    )
    assert result["poor"].exit_code == 0
    assert (result["poor"].beliefs_refused, result["poor"].bits_q32) == (1, 0)


def test_claims_are_paid_and_staked_through_reports(tmp_path: Path) -> None:
    """Reports a true claim, a false one, a duplicate and one with a NaN probability."""
    lines = ["1000003 0.999", "1000001", "1000003", "1000033 NaN"]
    data = "".join(f'(data (i32.const {64 * i}) "{line}")' for i, line in enumerate(lines))
    code = "".join(
        f"(call $expect (i32.const {i + 1}) (i32.const 0)"
        f"(call $report (i32.const {64 * i}) (i32.const {len(line)})))"
        for i, line in enumerate(lines)
    )
    module = write(
        tmp_path, "oracle", guest(code + "(drop (call $sleep (i64.const 300000000)))", data)
    )
    result = run(
        [predictor("oracle", module, funds="500 mJ", rewards=["primes"])],
        sponsors=SPONSORS,
        rewards=[{"name": "primes", "sponsor": "reader", "resolver": "predicate", "pays": "1 mJ"}],
        out=tmp_path / "out",
    )
    oracle = result["oracle"]
    assert (oracle.outcome, oracle.exit_code) == ("finished", 0), f"call {oracle.exit_code}"
    assert (oracle.beliefs, oracle.beliefs_refused) == (2, 2)
    true, false = result.events("claim")
    assert 3_700 < true.integer("paid_credits") < 3_800
    assert 15_000 < false.integer("lost_credits") <= 16_000
    assert oracle.information_credits == true.integer("paid_credits")
    assert oracle.stake_lost_credits == false.integer("lost_credits")
    spent = oracle.paid_credits + oracle.stake_lost_credits + oracle.returned_credits
    assert spent == 500_000 + oracle.earned_credits
    assert recompute_bits(result.events())["oracle"].bits_q32 == oracle.bits_q32
    reasons = [event.text("why") for event in result.events("refused_belief")]
    assert reasons == ["resolved already", "the probability is not finite"]


def test_information_example_matches_documentation(tmp_path: Path) -> None:
    """Runs `examples/information.toml` through the CLI."""
    out = tmp_path / "out"
    result = maxwell(
        "run",
        str(REPOSITORY / "examples/information.toml"),
        "--deterministic",
        "--out",
        str(out),
        cwd=tmp_path,
    )
    assert result.code == 0, result.err
    shown = result.err + result.out.decode()
    assert "bits/J" in shown
    assert "52,364" in shown
    why = maxwell("why", "noise", "--run", str(out), cwd=tmp_path)
    assert "of collateral to the sponsor" in " ".join(why.out.decode().split())


def test_quality_lets_the_learner_outbid_an_equal_loop(tmp_path: Path) -> None:
    """With equal bids, quality weighting gives the learner more CPU time than a busy loop."""

    def run_learner(node: dict[str, Any], out: Path | None = None) -> Run:
        return run(
            [
                predictor("learner", "samples:learner.wasm", bid_ppm=2_000_000),
                predictor("loop", "samples:spin.wasm", bid_ppm=2_000_000, rewards=[]),
            ],
            sponsors=SPONSORS,
            rewards=[stream(limit=20_000)],
            duration="1 s",
            out=out,
            **node,
        )

    plain = run_learner({})
    ranked = run_learner({"quality_bits_per_joule": 10_000}, tmp_path / "out")
    assert plain["learner"].bits_q32 == ranked["learner"].bits_q32
    # Unweighted, the learner gets half the core; weighted, nearly all after the first epoch.
    assert ranked["learner"].died_ns < 0.85 * plain["learner"].died_ns
    qualities = {e.text("account"): e.integer("quality_ppm") for e in ranked.events("quality")}
    assert qualities["learner"] > 1_000_000
    assert qualities["loop"] < 500_000
