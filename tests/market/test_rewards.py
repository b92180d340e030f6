"""Tests that verified results are paid once from the escrow, for arbitrary guest output."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.config.result_verifier_options import LINE_BYTES_MAX
from maxwell.config.schema import RewardConfig
from maxwell.errors import ConfigError, LedgerError
from maxwell.market.ledger import Ledger
from maxwell.market.line_splitter import LineSplitter
from maxwell.market.python_resolver import CallableResolver
from maxwell.market.resolver_factory import build_resolver
from maxwell.market.rewards import REFUSALS_MAX, REFUSALS_PER_PROCESS_MAX, RewardBook
from maxwell.util.primes import PRIME_BOUND, is_prime

if TYPE_CHECKING:
    from pathlib import Path
from support.market.rewards import ledger, rejection_reasons, reward


def book(
    config: RewardConfig, *, escrow: int = 1_000, base_dir: Path | None = None
) -> tuple[RewardBook, Ledger]:
    books = ledger(escrow)
    made = RewardBook([config], books, base_dir=base_dir)
    for pid in (1, 2):
        made.subscribe(pid, ["r"])
    return made, books


# Primes.


def test_primes_against_a_sieve() -> None:
    limit = 20_000
    sieve = bytearray([1]) * limit
    sieve[:2] = b"\0\0"
    for i in range(2, int(limit**0.5) + 1):
        if sieve[i]:
            sieve[i * i :: i] = bytes(len(range(i * i, limit, i)))
    assert [n for n in range(limit) if is_prime(n)] == [n for n in range(limit) if sieve[n]]


@pytest.mark.parametrize(
    "n",
    # The strong pseudoprimes ψ_1 to ψ_12 (ψ_k passes the first k bases), then Carmichael numbers.
    [
        2047, 1373653, 25326001, 3215031751, 2152302898747, 3474749660383, 341550071728321,
        3825123056546413051, 318665857834031151167461, 561, 1105, 41041, 825265, 321197185,
    ],
)  # fmt: skip
def test_strong_pseudoprimes_are_composite(n: int) -> None:
    assert not is_prime(n)


def test_known_large_primes() -> None:
    for n in (2**31 - 1, 2**61 - 1, 10**18 + 9, 3317044064679887385961813):
        assert is_prime(n), n
        assert not is_prime(n + 1)
    assert not is_prime((2**31 - 1) * (2**19 - 1))
    assert [is_prime(n) for n in (-7, 0, 1, 2)] == [False, False, False, True]


def test_prime_is_paid_once_across_processes() -> None:
    made, books = book(reward("prime", {"from": 10, "to": 100}))
    (payout,) = made.on_report(1, b"11")
    assert (payout.process, payout.reward, payout.sponsor) == (1, "r", "s")
    assert (payout.credits, payout.line) == (10, "11")
    for line, why in (
        (b"11", "paid already"),
        (b" 011\n", "paid already"),
        (b"12", "not a prime"),
        (b"7", "not from 10 to 100"),
        (b"101", "not from 10 to 100"),
        (b"", "not a number in decimal digits"),
        (b"-13", "not a number in decimal digits"),
        (b"13.0", "not a number in decimal digits"),
        (b"1_3", "not a number in decimal digits"),
        (b"\xd9\xa1\xd9\xa3", "not a number in decimal digits"),
        (b"\xff\xfe", "not a number in decimal digits"),
        (b"9" * 26, "more than 25 digits"),
        (b"9" * 4096, "more than 25 digits"),
        (b"9" * 5000, f"longer than {LINE_BYTES_MAX} bytes"),
    ):
        assert made.on_report(2, line) == []
        assert rejection_reasons(made) == [why], line
    assert made.on_report(2, b"13")[0].process == 2
    assert (made.results(1), made.results(2), made.results(3)) == (1, 1, 0)
    assert made.earned(1) == 10
    assert books.sponsor_balance("s") == 980
    assert books.lease_balance(1) == 10


def test_an_empty_escrow_closes_the_reward() -> None:
    made, books = book(reward("prime"), escrow=25)
    assert made.is_open(1)
    paid = [made.on_report(1, line)[0].credits for line in (b"2", b"3", b"5")]
    assert paid == [10, 10, 5]
    assert not made.is_open(1)
    assert made.on_report(1, b"7") == []
    assert rejection_reasons(made) == ["the sponsor's escrow is empty"]
    assert books.lease_balance(1) == 25
    assert not made.is_open(9)  # not subscribed to any reward


def test_unpaid_result_can_be_claimed_again() -> None:
    made, books = book(reward("prime"))
    books.close(1, None)
    assert made.on_report(1, b"2") == []
    assert rejection_reasons(made) == ["the process is dead"]
    assert made.on_report(2, b"2")


def test_invalid_prime_range_is_rejected() -> None:
    for options in ({"to": PRIME_BOUND}, {"from": -1}, {"to": "1e9"}, {"to": 1.5}, {"to": True}):
        with pytest.raises(ConfigError) as caught:
            build_resolver("prime", options, what="r")
        assert caught.value.code == "MX1012"
    build_resolver("prime", {"from": "2", "to": str(PRIME_BOUND - 1)}, what="r")


# Regular expressions.

WIRE = {"pattern": r"wirelen = (\S+)", "direction": "down"}


def test_each_process_improves_on_its_own_best() -> None:
    made, _ = book(reward("regex", WIRE))
    text = b"wirelen = 100\nwirelen = 100\nwirelen = 90\nnoise\nwirelen = 95\nwirelen = 89.5\n"
    assert [p.line for p in made.on_output(1, "stderr", text)] == [
        "wirelen = 100",
        "wirelen = 90",
        "wirelen = 89.5",
    ]
    assert [p.line for p in made.on_output(2, "stdout", b"wirelen = 500\n")] == ["wirelen = 500"]
    assert made.take_refusals() == []


def test_baseline_direction_step_and_stream() -> None:
    made, _ = book(
        reward(
            "regex",
            pattern=r"score (.*)",
            direction="up",
            stream="stdout",
            first="baseline",
            min_step=0.5,
        )
    )
    assert made.on_output(1, "stderr", b"score 1\nscore 9\n") == []
    lines = b"score 1\nscore 1.4\nscore 1.5\nscore 1.9\nscore 2.0\nscore 1e2\n"
    assert [p.line for p in made.on_output(1, "stdout", lines)] == [
        "score 1.5",
        "score 2.0",
        "score 1e2",
    ]
    assert made.on_report(1, b"score 1e3") == []


@pytest.mark.parametrize(
    "text", [b"nan", b"inf", b"-Infinity", b"sNaN", b"1e999999", b"1e-999999999", b"", b"0x10"]
)
def test_only_finite_numbers_count(text: bytes) -> None:
    made, _ = book(reward("regex", pattern=r"n=(.*)", direction="down"))
    assert made.on_output(1, "stdout", b"n=" + text + b"\n") == []
    (why,) = rejection_reasons(made)
    assert why.startswith("not a decimal number")


def test_unmatched_optional_group_is_rejected() -> None:
    made, _ = book(reward("regex", pattern=r"n(?:=(\d+))?", direction="down"))
    assert made.on_output(1, "stdout", b"n\n") == []
    assert rejection_reasons(made) == ["not a decimal number: ''"]


def test_catastrophic_backtracking_times_out() -> None:
    made, _ = book(reward("regex", pattern=r"^((?:a|a|aa)+)+$(?<=1)", direction="down"))
    assert made.on_output(1, "stdout", b"a" * 4000 + b"b\n") == []
    # The search either fails quickly or times out; it never hangs or pays.
    assert all("longer than" in why for why in rejection_reasons(made))


# Python functions.


def test_callable_resolver_verdicts() -> None:
    def check(line: str) -> object:
        if line == "boom":
            raise ValueError("no\nsuch thing")
        if line == "odd":
            return "1"
        return line.startswith("yes")

    books = ledger()
    made = RewardBook([reward("prime")], books, resolvers={"r": CallableResolver(check)})
    made.subscribe(1, ["r"])
    assert made.on_report(1, b"yes 1")
    for line, why in (
        (b"yes 1", "paid already"),
        (b"boom", "ValueError: no such thing"),
        (b"odd", "the function returned str, not a bool or 0 to 32768 bits"),
        (b"no", "refused by the function"),
    ):
        assert made.on_report(1, line) == []
        assert rejection_reasons(made) == [why]
    assert made.on_report(1, b"yes \xff")[0].line == "yes \ufffd"


def test_function_is_imported_from_fleet_directory(tmp_path: Path) -> None:
    (tmp_path / "neighbour.py").write_text("LIMIT = 3\n")
    (tmp_path / "checks.py").write_text(
        "import neighbour\ndef short(line):\n    return len(line) < neighbour.LIMIT\n"
    )
    made, _ = book(reward("python:checks:short"), base_dir=tmp_path)
    assert made.on_report(1, b"ab")
    assert made.on_report(1, b"abc") == []
    other = tmp_path / "other"
    other.mkdir()
    (other / "checks.py").write_text("def short(line):\n    return False\n")
    made, _ = book(reward("python:checks:short"), base_dir=other)
    assert made.on_report(1, b"ab") == []  # not the first fleet's module
    made, _ = book(reward("python:operator:truth", stream="stdout"), base_dir=tmp_path)
    assert made.on_output(1, "stdout", b"x\n")


@pytest.mark.parametrize(
    ("reference", "says"),
    [
        ("python:absent_module_x:f", "failed to import"),
        ("python:broken:f", "ZeroDivisionError"),
        ("python:exits:f", "failed to import"),
        ("python:good:absent", "no function 'absent'"),
        ("python:good:VALUE", "no function 'VALUE'"),
        ("python:good", "invalid function reference"),
        ("python:../x:f", "invalid function reference"),
    ],
)
def test_invalid_function_reference_is_rejected(reference: str, says: str, tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text("1 / 0\n")
    (tmp_path / "exits.py").write_text("raise ImportError('x')\n")
    (tmp_path / "good.py").write_text("VALUE = 1\n")
    with pytest.raises(ConfigError, match=says) as caught:
        book(reward(reference), base_dir=tmp_path)
    assert caught.value.code == "MX1012"


# Lines.


@given(
    lines=st.lists(st.binary(max_size=20).map(lambda b: b.replace(b"\n", b"")), max_size=8),
    cuts=st.randoms(use_true_random=False),
)
def test_lines_do_not_depend_on_chunks(lines: list[bytes], cuts: random.Random) -> None:
    data = b"\n".join(lines)
    joiner, joined = LineSplitter(), list[str]()
    rest = data
    while rest:
        size = cuts.randint(1, len(rest))
        joined += joiner.feed(rest[:size])
        rest = rest[size:]
    joined += joiner.finish()
    expected = data.split(b"\n")
    if expected[-1] == b"":
        expected.pop()
    assert joined == [line.removesuffix(b"\r").decode(errors="replace") for line in expected]


def test_overlong_line_is_dropped_for_any_chunk_size() -> None:
    for size in (1, 7, 4096, 5000):
        joiner = LineSplitter()
        data = b"9" * 4097 + b"\n" + b"8" * 4096 + b"\r\n7\n" + b"6" * 9000
        lines: list[str] = []
        for start in range(0, len(data), size):
            lines += joiner.feed(data[start : start + size])
        lines += joiner.finish()
        assert [line[:1] for line in lines] == ["8", "7"], size
        assert joiner.too_long == 2


def test_unterminated_last_line_is_paid_on_finish() -> None:
    made, _ = book(reward("regex", WIRE))
    assert made.on_output(1, "stdout", b"wirelen = 1") == []
    assert made.on_output(1, "stdout", b"0") == []
    assert [p.line for p in made.finish(1)] == ["wirelen = 10"]
    assert made.finish(1) == []


# Reward bookkeeping.


def test_several_rewards_for_one_line() -> None:
    books = ledger()
    made = RewardBook(
        [
            reward("regex", pattern=r"(\d+)", direction="up", stream="report"),
            reward("prime", name="p", pays=3),
        ],
        books,
    )
    made.subscribe(1, ["p", "r", "p"])
    assert [(p.reward, p.credits) for p in made.on_report(1, b"7")] == [("p", 3), ("r", 10)]
    assert made.results(1) == 2


def test_unknown_reward_or_sponsor_is_rejected() -> None:
    made, _ = book(reward("prime"))
    with pytest.raises(ConfigError, match="reward 'x' not found"):
        made.subscribe(1, ["x"])
    books = Ledger()
    with pytest.raises(LedgerError, match="sponsor 's' not found"):
        RewardBook([reward("prime")], books)
    assert made.on_report(3, b"2") == []
    assert made.on_output(3, "stdout", b"2\n") == []


def test_rejection_buffer_has_total_and_per_process_limits() -> None:
    made = RewardBook([reward("prime")], ledger(), deterministic=True)
    processes = range(1, REFUSALS_MAX // REFUSALS_PER_PROCESS_MAX + 2)
    for process in processes:
        made.subscribe(process, ["r"])
        for _ in range(REFUSALS_PER_PROCESS_MAX + 5):
            made.on_report(process, b"4")
    assert len(made.take_refusals()) == REFUSALS_MAX
    assert made.on_report(1, b"4") == []
    assert len(made.take_refusals()) == 1


@given(st.lists(st.binary(max_size=30), max_size=20), st.sampled_from(["prime", "regex"]))
def test_arbitrary_output_conserves_credits(lines: list[bytes], resolver: str) -> None:
    """For arbitrary output, nothing raises and payouts equal the decrease in the escrow."""
    options: dict[str, object] = (
        {} if resolver == "prime" else {"pattern": "(.+)", "direction": "up"}
    )
    made, books = book(reward(resolver, options, pays=7), escrow=50)
    paid = 0
    for line in lines:
        paid += sum(p.credits for p in made.on_report(1, line))
        paid += sum(p.credits for p in made.on_output(2, "stdout", line))
    assert paid == 50 - books.sponsor_balance("s") == made.earned(1) + made.earned(2)
    books.check(())
