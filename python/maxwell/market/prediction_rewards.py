"""Prediction rewards ("questions"), which pay processes per bit of information.

For a **stream**, the kernel reveals a text symbol by symbol and reports scores per block. For a
**predicate**, this module checks a process's claim about a number. Both are scored against a public
baseline in units of 2^-32 bit. Positive scores earn kappa credits per bit from the sponsor's
escrow; a negative score costs the process at most its collateral (stake), which goes to that
escrow.

A sponsor pays for each bit once. For a stream, a process receives a block's value minus what was
already paid for the same block. For a predicate, only the first claim about a number is paid. Total
payments therefore stay below kappa · log2(1 / p0(outcome)) for any set of participants, and are
deterministic. Netting within a block keeps gross payments within that bound too.
See docs/design/information.md.
"""

from __future__ import annotations

import hashlib
import re
from decimal import Decimal, InvalidOperation
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.config.module_resolver import resolve_file
from maxwell.config.prediction_reward_options import (
    PredicateOptions,
    StreamOptions,
    is_question,
    parse_question,
)
from maxwell.errors import ConfigError, ModuleError
from maxwell.market.fixed_point_math import (
    bits_q32,
    clip,
    gain_credits,
    loss_credits,
    prime_prior,
    stake_credits,
)
from maxwell.market.line_splitter import decode_line
from maxwell.market.resolver_interface import ResolverState
from maxwell.util.fixed_point import ONE
from maxwell.util.primes import is_prime

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from maxwell.config.schema import RewardConfig
    from maxwell.market.ledger import Ledger

TEXT_BYTES_MAX: Final = 64 << 20
"""Maximum size of a text to predict. The engine and each worker process hold a copy."""
RESOLVED_MAX: Final = 1 << 20
"""Maximum count of checked numbers that a primality reward stores to avoid paying twice."""

_CLAIM: Final = re.compile(r"([0-9]{1,25})(?:[ \t]+(\S{1,64}))?")
_EXPONENT_MAX: Final = 400


class Stream(msgspec.Struct, frozen=True, kw_only=True):
    """A reward that pays for predicting the next symbol of a text."""

    name: str
    sponsor: str
    kappa: int
    """Credits per bit."""
    options: StreamOptions
    text: bytes
    digest: str
    """SHA-256 of the text in hex."""


class Predicate(msgspec.Struct, frozen=True, kw_only=True):
    """A reward that pays for predicting whether a number is prime."""

    name: str
    sponsor: str
    kappa: int
    options: PredicateOptions


class Score(msgspec.Struct, frozen=True, kw_only=True):
    """The score and payment for one block of predicted text or one primality prediction."""

    question: str
    bits: int
    """The score, in units of 2^-32 bit."""
    due_credits: int
    """Credits that the score is worth, minus earlier payments for the same outcomes."""
    paid_credits: int
    """`due_credits`, capped by the available escrow."""
    lost_credits: int
    """Collateral forfeited to the sponsor because of a negative score."""


class Claim(msgspec.Struct, frozen=True, kw_only=True):
    """A process's prediction of whether a number is prime, with the answer and the score."""

    number: int
    own: int
    """The process's clamped probability for the actual outcome, in units of 2^-32."""
    public: int
    """The baseline probability for the actual outcome, in units of 2^-32."""
    holds: bool
    score: Score


class RefusedClaim(msgspec.Struct, frozen=True, kw_only=True):
    """A rejected prediction, such as a malformed or late one. Its collateral is refunded."""

    question: str
    line: str
    why: str


class _ClaimRejected(Exception):
    """Carries the reason for rejecting a claim. Always caught within this module."""


class PaymentHistory(ResolverState):
    """The payment history of one prediction reward, used to prevent duplicate payments.

    Attributes:
        credits: for a stream, the credits paid per block, keyed by start offset. For a predicate,
            the keys are the resolved numbers and the values are unused.
    """

    def __init__(self) -> None:
        super().__init__()
        self.credits: dict[int, int] = {}

    def recall(self, known: Mapping[str, str]) -> None:
        self.credits.update({int(key): int(value) for key, value in known.items()})

    def record(self, key: int, credits: int) -> None:
        """Records the total paid for a block, or marks a number as resolved."""
        self.credits[key] = credits
        self._record_change(key, credits)


class QuestionBook:
    """Tracks subscriptions to prediction rewards (questions), and settles gains and losses.

    Args:
        rewards: the fleet's rewards; those that are not questions are ignored.
        ledger: a ledger in which the sponsors are open.
        base_dir: base directory for the paths of stream texts.

    Raises:
        ConfigError: MX1012 if a text is unreadable, empty or too long, or contains a symbol outside
            its alphabet.
    """

    def __init__(
        self, rewards: Iterable[RewardConfig], ledger: Ledger, *, base_dir: Path | None = None
    ) -> None:
        self._ledger = ledger
        self._questions: dict[str, Stream | Predicate] = {}
        for reward in rewards:
            if is_question(reward.resolver):
                ledger.sponsor_balance(reward.sponsor)  # the sponsor must exist
                self._questions[reward.name] = load_question(reward, base_dir or Path.cwd())
        self._subscriptions: dict[int, dict[int, Stream | Predicate]] = {}
        self._closed: set[tuple[int, int]] = set()
        self._payments = {name: PaymentHistory() for name in self._questions}

    def add(self, questions: Iterable[Stream | Predicate]) -> None:
        """Registers the prediction rewards of a submission, and tracks their payments."""
        for question in questions:
            self._questions[question.name] = question
            history = self._payments[question.name] = PaymentHistory()
            history.track()

    def remove(self, names: Iterable[str]) -> None:
        """Removes prediction rewards that no longer have subscribers."""
        for name in self._questions.keys() & names:
            del self._questions[name], self._payments[name]

    def memories(self) -> Iterator[tuple[str, ResolverState]]:
        """Yields each question's name and the state to persist across restarts."""
        yield from self._payments.items()

    @property
    def names(self) -> frozenset[str]:
        return frozenset(self._questions)

    @property
    def streams(self) -> tuple[Stream, ...]:
        """The text prediction rewards, in configuration order."""
        return tuple(q for q in self._questions.values() if isinstance(q, Stream))

    @property
    def predicates(self) -> tuple[Predicate, ...]:
        """The primality prediction rewards, in configuration order."""
        return tuple(q for q in self._questions.values() if isinstance(q, Predicate))

    def ask(self, process: int, reward_names: Sequence[str]) -> None:
        """Subscribes a process to prediction rewards, identified by index in `reward_names`."""
        self._subscriptions[process] = {
            number: self._questions[name]
            for number, name in enumerate(reward_names)
            if name in self._questions
        }

    def forget(self, process: int) -> None:
        for number in self._subscriptions.pop(process, ()):
            self._closed.discard((process, number))

    def asked(self, process: int) -> list[tuple[int, Stream]]:
        """Returns a process's text prediction rewards, each with its index in the reward list."""
        items = self._subscriptions.get(process, {}).items()
        return [(number, q) for number, q in items if isinstance(q, Stream)]

    def report_stake_credits(self, process: int) -> int:
        """Returns the collateral, in credits, that a process needs for each reported prediction."""
        return sum(stake_credits(predicate.kappa) for predicate in self._predicates_of(process))

    def hears_reports(self, process: int) -> bool:
        """Returns whether the process subscribes to a primality reward that still has funds."""
        return any(self.can_pay(predicate) for predicate in self._predicates_of(process))

    def can_pay(self, question: Stream | Predicate) -> bool:
        return self._ledger.free_balance(question.sponsor) > 0

    def empty(self) -> frozenset[str]:
        """Returns the names of the prediction rewards whose sponsor cannot pay. O(rewards)."""
        return frozenset(name for name, q in self._questions.items() if not self.can_pay(q))

    def close_empty(self, process: int) -> list[int]:
        """Closes each of a process's text prediction rewards whose sponsor is out of funds.

        Returns the indexes of the rewards that this call closed.
        """
        closing = [
            number
            for number, stream in self.asked(process)
            if (process, number) not in self._closed and not self.can_pay(stream)
        ]
        self._closed.update((process, number) for number in closing)
        return closing

    def name_of(self, process: int, number: int | None) -> str:
        """Returns the name of a process's prediction reward at index `number`; empty if unknown."""
        question = None if number is None else self._subscriptions.get(process, {}).get(number)
        return "" if question is None else question.name

    def on_block(
        self, process: int, number: int, *, start: int, bits: int, lost: int, in_lease: bool = False
    ) -> Score:
        """Pays or charges a process for a block of text predictions that its worker has scored.

        Args:
            number: the question's index in the process's rewards.
            start: offset of the block in the stream.
            bits: the signed score, in units of 2^-32 bit.
            lost: the collateral that the process lost, already deducted from its balance.
            in_lease: whether the ledger already records the collateral, as it does for a command.

        Raises:
            KeyError: the process does not subscribe to this question.
            LedgerError: the lease is closed or cannot cover the stake.
        """
        stream = self._subscriptions[process][number]
        if not in_lease:
            self._ledger.take_stake(process, lost)
        self._ledger.forfeit(process, stream.sponsor, lost)
        history = self._payments[stream.name]
        already_paid = history.credits.get(start, 0)
        due = max(0, gain_credits(stream.kappa, bits) - already_paid)
        paid = self._ledger.reward(process, stream.sponsor, due)
        if paid:
            history.record(start, already_paid + paid)
        return Score(
            question=stream.name, bits=bits, due_credits=due, paid_credits=paid, lost_credits=lost
        )

    def on_report(
        self, process: int, line: bytes, *, staked: int, now_ns: int, in_lease: bool = False
    ) -> tuple[list[Claim | RefusedClaim], int]:
        """Scores a reported prediction for each primality reward that the process subscribes to.

        A claim is a number followed by the probability that it satisfies the predicate, such as
        `1000003 0.9`. The probability defaults to 1.

        Args:
            staked: the credits deducted from the process's balance as collateral.
            now_ns: the current time on the run's clock.
            in_lease: whether the ledger already records the collateral, as it does for a command.

        Returns:
            One outcome per reward, and the collateral to refund to the process's balance.
        """
        if not self._ledger.is_leased(process):
            return [], 0
        if not in_lease:
            self._ledger.take_stake(process, staked)
        text = decode_line(line).strip()
        results: list[Claim | RefusedClaim] = []
        left = staked
        for predicate in self._predicates_of(process):
            try:
                claim = self._score_claim(process, predicate, text, left, now_ns)
            except _ClaimRejected as refused:
                why = str(refused)
                results.append(RefusedClaim(question=predicate.name, line=text[:256], why=why))
                continue
            left -= claim.score.lost_credits
            results.append(claim)
        return results, left

    def _score_claim(
        self, process: int, predicate: Predicate, text: str, stake: int, now_ns: int
    ) -> Claim:
        options = predicate.options
        if options.deadline_ns is not None and now_ns >= options.deadline_ns:
            raise _ClaimRejected("after the deadline")
        number, probability = _parse_claim(text)
        if not options.least <= number <= options.most:
            raise _ClaimRejected(f"not from {options.least} to {options.most}")
        if not self.can_pay(predicate):
            raise _ClaimRejected("the sponsor's escrow is empty")
        if stake < stake_credits(predicate.kappa):
            raise _ClaimRejected("it came without its stake")
        resolved = self._payments[predicate.name]
        if number in resolved.credits:
            raise _ClaimRejected("resolved already")
        if len(resolved.credits) >= RESOLVED_MAX:
            raise _ClaimRejected(f"this question has resolved {RESOLVED_MAX} numbers")
        resolved.record(number, 0)
        holds, prior = is_prime(number), prime_prior(number)
        own = probability if holds else ONE - probability
        public = prior if holds else ONE - prior
        bits = bits_q32(own, public)
        lost, due = loss_credits(predicate.kappa, bits), gain_credits(predicate.kappa, bits)
        assert lost <= stake_credits(predicate.kappa)
        self._ledger.forfeit(process, predicate.sponsor, lost)
        paid = self._ledger.reward(process, predicate.sponsor, due)
        score = Score(
            question=predicate.name,
            bits=bits,
            due_credits=due,
            paid_credits=paid,
            lost_credits=lost,
        )
        return Claim(number=number, own=own, public=public, holds=holds, score=score)

    def _predicates_of(self, process: int) -> list[Predicate]:
        return [
            q for q in self._subscriptions.get(process, {}).values() if isinstance(q, Predicate)
        ]


def _parse_claim(text: str) -> tuple[int, int]:
    """Parses a claim into its number and clamped probability, in units of 2^-32."""
    match = _CLAIM.fullmatch(text)
    if match is None or not text.isascii():
        raise _ClaimRejected("not a number, or a number and a probability")
    written = cast("str | None", match.group(2))
    if written is None:
        return int(match.group(1)), clip(ONE)
    try:
        probability = Decimal(written)
    except InvalidOperation:
        raise _ClaimRejected("the probability is not a decimal number") from None
    if not probability.is_finite():
        raise _ClaimRejected("the probability is not finite")
    if probability and abs(probability.adjusted()) > _EXPONENT_MAX:
        raise _ClaimRejected("the probability's exponent is out of range")
    if not 0 <= probability <= 1:
        raise _ClaimRejected("the probability is not from 0 to 1")
    return int(match.group(1)), clip(int(probability * ONE))


def load_question(reward: RewardConfig, base_dir: Path) -> Stream | Predicate:
    """Parses a prediction reward and reads its text. Raises the same errors as `QuestionBook`."""
    what = f"reward {reward.name!r}"
    options = parse_question(reward.resolver, reward.options, what=what)
    if isinstance(options, PredicateOptions):
        return Predicate(
            name=reward.name, sponsor=reward.sponsor, kappa=reward.pays_credits, options=options
        )
    text = _read(options, base_dir, what)
    return Stream(
        name=reward.name,
        sponsor=reward.sponsor,
        kappa=reward.pays_credits,
        options=options,
        text=text,
        digest=hashlib.sha256(text).hexdigest(),
    )


def _read(options: StreamOptions, base_dir: Path, what: str) -> bytes:
    def bad(why: str, hint: str) -> ConfigError:
        return ConfigError(f"{what}: file {options.file!r} {why}", code="MX1012", hint=hint)

    try:
        path = resolve_file(options.file, base_dir)
        size = path.stat().st_size
        with path.open("rb") as file:
            text = file.read(TEXT_BYTES_MAX + 1 if options.limit is None else options.limit)
    except ModuleError as error:
        raise bad("not found", error.hint or "use a path relative to the fleet file") from error
    except OSError as error:
        raise bad(f"cannot be read: {error.strerror}", "check the path and permissions") from error
    if len(text) > TEXT_BYTES_MAX:
        raise bad(
            f"is larger than {TEXT_BYTES_MAX >> 20} MiB", "set a limit, such as limit = 1000000"
        )
    if options.limit is not None and size < options.limit:
        raise bad(f"has {size} symbols, but limit is {options.limit}", "reduce or remove `limit`")
    if not text:
        raise bad("is empty", "use a file with at least one symbol")
    unknown_symbols = set(text) - set(options.alphabet) if options.alphabet else set[int]()
    if unknown_symbols:
        shown = ", ".join(repr(chr(symbol)) for symbol in sorted(unknown_symbols)[:4])
        raise bad(
            f"has symbols that are not in its alphabet: {shown}",
            'set alphabet = "bytes" to accept any file',
        )
    return text
