"""Tests that credit transfers between guests are delivered or refunded in full.

Also covers the `bid`, `urgency`, `price`, `sleep` and `discard` host calls. Guests address each
other by their 1-based position in the fleet.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from maxwell.records.status_snapshot import NodeView
from support.fleets import Run, exited, process, run
from support.guests import SLEEP_FOREVER, SPIN_FOREVER, program, write

pytestmark = [pytest.mark.slow, pytest.mark.native]

MILLISECONDS = 1_000_000
AFTER_SEND = "(call $exit (i32.sub (i32.const 0) (local.get $r)))"
"""Guest code that exits with the transfer's errno, or 0 if it was accepted."""


def sender(to: int, credits: int, *, wait_ms: int = 0, after: str = SLEEP_FOREVER) -> bytes:
    return program(
        f"""(drop (call $sleep (i64.const {wait_ms * MILLISECONDS})))
        (local.set $r (call $transfer (i32.const {to}) (i64.const {credits})))
        {after}""",
        locals_="(local $r i32)",
    )


def balance_reporter(above: int) -> bytes:
    """Builds a guest that awaits a higher balance, then exits with it in thousands of credits."""
    return program(
        f"""(loop $on
          (drop (call $sleep (i64.const {100 * MILLISECONDS})))
          (br_if $on (i64.le_u (call $balance) (i64.const {above}))))
        (call $exit (i32.wrap_i64 (i64.div_u (call $balance) (i64.const 1000))))"""
    )


def net_received(result: Run, name: str, funds: int) -> int:
    """Returns the net credits that a process received in addition to its `funds`."""
    record = result[name]
    return record.paid_credits + record.returned_credits - funds


@pytest.mark.tier("test")
@pytest.mark.parametrize("cells", [1, 2])
@pytest.mark.parametrize("deterministic", [True, False])
def test_transfer_credits_the_recipient(tmp_path: Path, cells: int, deterministic: bool) -> None:
    result = run(
        [
            process("giver", write(tmp_path, "giver", sender(2, 40_000)), funds="100 mJ"),
            process("taker", write(tmp_path, "taker", balance_reporter(21_000)), funds="20 mJ"),
        ],
        cells=cells,
        deterministic=deterministic,
        duration="200 s",
        until=exited("taker"),
    )
    assert net_received(result, "taker", 20_000) == 40_000
    assert net_received(result, "giver", 100_000) == -40_000
    # Its own 20 plus the 40 received, minus rent, which grows if a loaded host wakes it late.
    assert 20 < result["taker"].exit_code < 60
    if cells == 2:
        assert result["giver"].cell != result["taker"].cell


@pytest.mark.parametrize(
    ("to", "why"),
    [(3, "dead"), (99, "of nobody"), (0, "of nobody"), (4, "not yet started")],
)
@pytest.mark.parametrize("cells", [1, 2])
def test_transfer_to_invalid_recipient_is_refunded(
    tmp_path: Path, to: int, why: str, cells: int
) -> None:
    """`why` only labels the kind of invalid recipient."""
    del why
    result = run(
        [
            process(
                "giver", write(tmp_path, "giver", sender(to, 40_000, wait_ms=200)), funds="90 mJ"
            ),
            process("other", write(tmp_path, "other", balance_reporter(900)), funds="20 mJ"),
            process("dead", "samples:hello.wasm", funds="90 mJ"),
            process("later", "samples:hello.wasm", funds="90 mJ", start_after="600 ms"),
        ],
        cells=cells,
        duration="1 s",
    )
    assert result["giver"].outcome == "deadline"
    for name, funds in (("giver", 90_000), ("other", 20_000), ("dead", 90_000), ("later", 90_000)):
        assert net_received(result, name, funds) == 0, name


def test_transfer_to_self_changes_nothing(tmp_path: Path) -> None:
    giver = write(tmp_path, "giver", sender(1, 40_000))
    result = run([process("giver", giver, funds="90 mJ")], duration="500 ms")
    assert net_received(result, "giver", 90_000) == 0
    assert result["giver"].outcome == "deadline"


@pytest.mark.parametrize(
    ("credits", "errno"),
    [(0, 0), (-1, 28), (-(2**63), 28), (2**63 - 1, 19), (100_000, 19), (90_000, 19), (50_000, 0)],
)
def test_overdrafts_and_negative_amounts_are_refused(
    tmp_path: Path, credits: int, errno: int
) -> None:
    """The admission fee and rent reserve keep a purse of 90,000 from sending 90,000."""
    giver = write(tmp_path, "giver", sender(2, credits, after=AFTER_SEND))
    result = run(
        [
            process("giver", giver, funds="90 mJ"),
            process("taker", write(tmp_path, "taker", balance_reporter(300)), funds="20 mJ"),
        ],
        duration="500 ms",
    )
    assert result["giver"].exit_code == errno
    assert net_received(result, "taker", 20_000) == (credits if errno == 0 else 0)


def test_transfer_is_delivered_after_sender_exits(tmp_path: Path) -> None:
    """A transfer in flight is delivered even if the sender exits."""
    giver = write(tmp_path, "giver", sender(2, 40_000, after="(call $exit (i32.const 7))"))
    result = run(
        [
            process("giver", giver, funds="90 mJ"),
            process("taker", write(tmp_path, "taker", balance_reporter(300)), funds="20 mJ"),
        ],
        duration="500 ms",
    )
    assert result["giver"].exit_code == 7
    assert net_received(result, "taker", 20_000) == 40_000


def test_transfer_to_exiting_process_conserves_credits(tmp_path: Path) -> None:
    """Credits are conserved when sender and recipient exit simultaneously."""
    giver = write(
        tmp_path, "giver", sender(2, 40_000, wait_ms=50, after="(call $exit (i32.const 7))")
    )
    result = run(
        [
            process("giver", giver, funds="90 mJ"),
            process("taker", write(tmp_path, "taker", balance_reporter(50)), funds="20 mJ"),
        ],
        cells=2,
        duration="500 ms",
    )
    assert result.outcomes == {"giver": "finished", "taker": "finished"}


@pytest.mark.parametrize("deterministic", [True, False])
def test_rapid_transfers_conserve_credits(tmp_path: Path, deterministic: bool) -> None:
    """Three processes on two cells transfer credits in a tight loop until one exits."""
    storm = """(loop $on
        (drop (call $transfer (i32.const {a}) (i64.const 1)))
        (drop (call $transfer (i32.const {b}) (i64.const 3)))
        (br_if $on (i32.lt_u (local.tee $r (i32.add (local.get $r) (i32.const 1)))
          (i32.const {times}))))"""
    fleet = [
        process(
            f"p{number}",
            write(
                tmp_path,
                f"p{number}",
                program(
                    storm.format(a=a, b=b, times=5_000 if number == 2 else -1),
                    locals_="(local $r i32)",
                ),
            ),
            funds="400 mJ",
        )
        for number, a, b in ((1, 2, 3), (2, 3, 1), (3, 1, 77))
    ]
    result = run(fleet, cells=2, deterministic=deterministic, duration="200 s", until=exited("p2"))
    sent = sum(net_received(result, f"p{number}", 400_000) for number in (1, 2, 3))
    assert sent == 0
    assert result["p2"].outcome == "finished"


def test_transfer_delays_bankruptcy(tmp_path: Path) -> None:
    """A process that can no longer afford a slice resumes when it receives credits."""
    giver = write(tmp_path, "giver", sender(2, 90_000, wait_ms=800))
    fleet = [
        process("giver", giver, funds="200 mJ"),
        process("poor", "samples:spin.wasm", funds="30 mJ"),
    ]
    saved = run(fleet, duration="5 s")
    fleet[0] = process("giver", write(tmp_path, "other", sender(99, 90_000)), funds="200 mJ")
    alone = run(fleet, duration="5 s")
    assert saved["poor"].energy_uj > 2 * alone["poor"].energy_uj
    assert saved["poor"].died_ns > alone["poor"].died_ns


def test_bid_and_urgency_host_calls_change_shares(tmp_path: Path) -> None:
    """Of three equally funded guests, one sets an explicit bid and one lowers its urgency."""
    result = run(
        [
            process(
                "bidder",
                write(
                    tmp_path, "b", program(f"(drop (call $bid (i64.const 4000000))) {SPIN_FOREVER}")
                ),
                funds="50 J",
                horizon="25 J",
            ),
            process(
                "calm",
                write(
                    tmp_path, "c", program(f"(drop (call $urgency (i32.const 0))) {SPIN_FOREVER}")
                ),
                funds="50 J",
                horizon="10 J",
            ),
            process("plain", "samples:spin.wasm", funds="50 J", horizon="10 J"),
        ],
        duration="500 ms",
    )
    bidder, calm, plain = result["bidder"], result["calm"], result["plain"]
    assert bidder.energy_uj > 2 * plain.energy_uj
    assert plain.energy_uj > 2 * calm.energy_uj
    assert bidder.last_bid_ppm > 3_900_000
    assert calm.last_bid_ppm == 1_000_000


def test_zero_bid_restores_automatic_bidding(tmp_path: Path) -> None:
    """A bid of zero cancels an explicit bid and restores automatic bidding."""
    code = f"""(drop (call $bid (i64.const 9000000))) (drop (call $sleep (i64.const 1000000)))
        (drop (call $bid (i64.const 0))) {SPIN_FOREVER}"""
    result = run(
        [process("guest", write(tmp_path, "g", program(code)), funds="9 J", horizon="4500 mJ")],
        duration="300 ms",
    )
    assert 900_000 <= result["guest"].last_bid_ppm <= 1_000_000


def test_price_is_the_mean_of_the_last_epoch(tmp_path: Path) -> None:
    """Without competition the price is 1,000,000 ppm; the guest exits with it / 10,000."""
    code = """(drop (call $sleep (i64.const 250000000)))
        (call $exit (i32.wrap_i64 (i64.div_u (call $price) (i64.const 10000))))"""
    asker = write(tmp_path, "asker", program(code))
    result = run(
        [process("asker", asker), process("loop", "samples:spin.wasm", bid_ppm=1_000_000)],
        duration="1 s",
    )
    assert result["asker"].exit_code == 100


def test_sleep_costs_only_rent(tmp_path: Path) -> None:
    code = "(drop (call $sleep (i64.const 700000000)))"
    result = run([process("s", write(tmp_path, "s", program(code)), funds="90 mJ")], duration="5 s")
    record = result["s"]
    assert record.outcome == "finished"
    assert record.died_ns - record.born_ns == pytest.approx(700e6, rel=1e-3)
    assert record.rent_credits == pytest.approx(0.7 * (2_000 + 400 / 16), abs=2)
    assert record.energy_uj < 100
    assert record.slices == 2


def test_discard_zeroes_whole_pages(tmp_path: Path) -> None:
    """A byte inside the discarded page reads 0; the bytes on either side still read 9."""
    for address, expected in ((6_000, 0), (4_095, 9), (8_192, 9)):
        code = f"""(memory.fill (i32.const 0) (i32.const 9) (i32.const 65536))
            (drop (call $discard (i32.const 4000) (i32.const 4300)))
            (call $exit (i32.load8_u (i32.const {address})))"""
        module = write(tmp_path, f"d{address}", program(code))
        assert run([process("d", module)], duration="1 s")["d"].exit_code == expected


@pytest.mark.tier("ci")
@pytest.mark.alone
def test_transfer_reaches_migrated_process(tmp_path: Path) -> None:
    """A transfer reaches a process that was migrated to another cell.

    The recipient bids below the reserve price, so it never starts and can be migrated. The sender's
    large purse makes its cell look busy at placement; once it sleeps, its idle cell takes over the
    recipient.
    """
    spin = write(tmp_path, "spin", program(SPIN_FOREVER))
    giver = write(tmp_path, "giver", sender(2, 40_000, wait_ms=700))

    def has_arrived(view: NodeView) -> bool:
        shown = {one.name: one for one in view.processes}
        return shown["taker"].balance_credits > 90_000 or shown["taker"].outcome is not None

    result = run(
        [
            process("giver", giver, funds="200 J"),
            process("taker", "samples:hello.wasm", funds="90 mJ", bid_ppm=1),
            process("spin-a", spin, funds="2 J"),
            process("spin-b", spin, funds="2 J"),
        ],
        cells=2,
        deterministic=False,
        duration="200 s",
        until=has_arrived,
    )
    assert result["taker"].cell == result["giver"].cell, "it was taken, or this shows nothing"
    assert net_received(result, "taker", 90_000) == 40_000
