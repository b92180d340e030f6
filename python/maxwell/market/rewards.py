"""Pays guests from a sponsor's escrow for results that the host has verified.

A reward's resolver verifies each line. Each distinct result is paid once, to the first process that
reports it. A reward stays open until its escrow is empty, so the last payment may be partial.

In deterministic mode the outcome depends only on call order. Otherwise lines are queued when
verification is slow (`maxwell.market.verification_queue`), and `regex` searches can time out.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.config.result_verifier_options import LINE_BYTES_MAX
from maxwell.config.schema import RewardConfig
from maxwell.errors import ConfigError, InternalError, choices_hint
from maxwell.market.fixed_point_math import gain_credits
from maxwell.market.line_splitter import LineSplitter, decode_line
from maxwell.market.process_counter_checks import ProcessId
from maxwell.market.resolver_factory import build_resolver
from maxwell.market.resolver_interface import Resolver, ResolverState
from maxwell.market.result_scoring import ResultScore
from maxwell.market.verification_queue import VerificationQueue

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from maxwell.config.result_verifier_options import Stream
    from maxwell.market.ledger import Ledger

STREAMS: Final[tuple[Stream, ...]] = ("stdout", "stderr", "report")
REFUSALS_MAX: Final = 1_024
"""Maximum rejections buffered between `take_refusals` calls (4 MiB at 4 KiB per line)."""
REFUSALS_PER_PROCESS_MAX: Final = 128
"""Maximum rejections buffered per process, so that one process cannot crowd out the rest."""


_QUEUE_FULL_REASON: Final = "the queue of lines that await verification is full"


class Payout(msgspec.Struct, frozen=True, kw_only=True):
    """A payment for an accepted result."""

    process: ProcessId
    reward: str
    sponsor: str
    credits: int
    """The amount paid: the reward's price, capped by the available escrow."""
    line: str
    worth: ResultScore | None = None
    """The result's information value, if known."""
    kappa_credits: int | None = None
    """The price per bit, if the result was paid by its score."""


class Refusal(msgspec.Struct, frozen=True, kw_only=True):
    """A rejected result and the reason for rejecting it."""

    process: ProcessId
    reward: str
    line: str
    why: str


class _Reward(msgspec.Struct, frozen=True):
    config: RewardConfig
    resolver: Resolver


class RewardBook:
    """Manages a fleet's rewards: subscriptions, result verification and payouts.

    Args:
        ledger: a ledger in which the sponsors are open.
        base_dir: the fleet file's directory, which is searched for `python:` modules.
        resolvers: overrides the configured resolvers by reward name, for callers that supply their
            own function (`CallableResolver`).
        deterministic: verify lines immediately, without a time budget
            (`maxwell.market.verification_queue`).

    Raises:
        ConfigError: MX1012 if a resolver cannot be created.
    """

    def __init__(
        self,
        rewards: Iterable[RewardConfig],
        ledger: Ledger,
        *,
        base_dir: Path | None = None,
        resolvers: Mapping[str, Resolver] | None = None,
        deterministic: bool = False,
    ) -> None:
        self._ledger = ledger
        self._deterministic = deterministic
        self._is_tracked = False
        self._rewards: dict[str, _Reward] = {}
        self.add(rewards, base_dir=base_dir, resolvers=resolvers)
        self._subscriptions: dict[ProcessId, tuple[_Reward, ...]] = {}
        self._forwarded: dict[ProcessId, tuple[Container[str], Callable[[str, str], None]]] = {}
        self._splitters: dict[tuple[ProcessId, Stream], LineSplitter] = {}
        self._results: dict[ProcessId, int] = {}
        self._earned: dict[ProcessId, int] = {}
        self._refusals: list[Refusal] = []
        self._refused: Counter[ProcessId] = Counter()
        """Number of buffered rejections per process."""
        self._unjudged: dict[ProcessId, int] = {}
        self._gaps: set[tuple[ProcessId, Stream]] = set()
        """Streams whose last chunk was dropped."""
        self._payouts: dict[ProcessId, list[Payout]] = {}
        self._queue = VerificationQueue(self._judge, bounded=not deterministic)

    @property
    def by_name(self) -> Mapping[str, _Reward]:
        return self._rewards

    def track(self) -> None:
        """Enables change tracking in all resolvers, for persistence; see `memories`."""
        self._is_tracked = True
        for _, memory in self.memories():
            memory.track()

    def add(
        self,
        rewards: Iterable[RewardConfig],
        *,
        base_dir: Path | None = None,
        resolvers: Mapping[str, Resolver] | None = None,
    ) -> None:
        """Registers more rewards. Arguments and errors are the same as for the constructor."""
        overrides = resolvers or {}
        for config in rewards:
            resolver = overrides.get(config.name) or build_resolver(
                config.resolver,
                config.options,
                what=f"reward {config.name!r}",
                base_dir=base_dir,
                deterministic=self._deterministic,
            )
            self._ledger.sponsor_balance(config.sponsor)  # the sponsor must exist
            if self._is_tracked and isinstance(resolver, ResolverState):
                resolver.track()
            self._rewards[config.name] = _Reward(config, resolver)

    def add_wait(self, wait_ns: int) -> None:
        """Counts time spent waiting for a verifier process against the verification budgets."""
        self._queue.add_wait(wait_ns)

    def remove(self, names: Iterable[str]) -> None:
        """Removes rewards that no longer have subscribers."""
        for name in names:
            self._rewards.pop(name, None)

    def memories(self) -> Iterator[tuple[str, ResolverState]]:
        """Yields each reward's name and the resolver state to persist across restarts."""
        for name, reward in self._rewards.items():
            if isinstance(reward.resolver, ResolverState):
                yield name, reward.resolver

    def hand_over(self, process: ProcessId, successor: ProcessId, rewards: Iterable[str]) -> None:
        """Moves the verifier state of an exited process to the process that restarts its job.

        Only the rewards named in `rewards` are affected.
        """
        for name in rewards:
            reward = self._rewards.get(name)  # None for question and inference rewards
            if reward is not None and isinstance(reward.resolver, ResolverState):
                reward.resolver.succeed(process, successor)
                reward.resolver.forget(process)

    def forget(self, process: ProcessId) -> None:
        for reward in self._subscriptions.get(process, ()):
            if isinstance(reward.resolver, ResolverState):
                reward.resolver.forget(process)
        for table in (self._subscriptions, self._results, self._earned, self._unjudged):
            table.pop(process, None)
        self.stop_forwarding(process)
        for stream in STREAMS:
            self._gaps.discard((process, stream))

    def subscribe(self, process: ProcessId, reward_names: Sequence[str]) -> None:
        """Subscribes a process to rewards, which are evaluated in the given order.

        Raises:
            ConfigError: MX1008 if a reward does not exist.
        """
        for name in reward_names:
            if name not in self._rewards:
                raise ConfigError(
                    f"process {process!r}: reward {name!r} not found",
                    code="MX1008",
                    hint=choices_hint(name, self._rewards),
                )
        self._subscriptions[process] = tuple(self._rewards[n] for n in dict.fromkeys(reward_names))

    def forward(
        self, process: ProcessId, streams: Container[str], send: Callable[[str, str], None]
    ) -> None:
        """Passes each line of `streams` to `send(stream, line)`, for verification elsewhere."""
        self._forwarded[process] = streams, send

    def stop_forwarding(self, process: ProcessId) -> None:
        self._forwarded.pop(process, None)

    def on_report(self, process: ProcessId, line: bytes) -> list[Payout]:
        """Verifies and pays a line that a guest submitted through `maxwell.report`.

        Lines over the time budget are deferred to `epoch`. Use `take_refusals` for rejections.

        Returns:
            The new payouts, including those for queued lines; at most one per reward and line.
        """
        text = decode_line(line[: LINE_BYTES_MAX + 1].removesuffix(b"\n").removesuffix(b"\r"))
        if len(line) > LINE_BYTES_MAX + 1:
            self._refuse_all(
                process, "report", text[:80], f"longer than {LINE_BYTES_MAX} bytes", unjudged=False
            )
        elif not self._queue.add(process, "report", len(line), iter((text,))):
            self._refuse_all(process, "report", text[:80], _QUEUE_FULL_REASON)
        return self._payouts.pop(process, [])

    def on_output(
        self, process: ProcessId, stream: Literal["stdout", "stderr"], data: bytes
    ) -> list[Payout]:
        """Verifies and pays the lines that a chunk of output completes.

        Chunks may split a line at any byte. Lines longer than 4 KiB earn nothing.
        """
        if not self._reads_stream(process, stream):
            return []
        splitter = self._splitters.setdefault((process, stream), LineSplitter())
        lines = splitter.iter_lines(data, after_gap=(process, stream) in self._gaps)
        if self._queue.add(process, stream, len(data), lines):
            self._gaps.discard((process, stream))
        else:
            self._gaps.add((process, stream))
            self._refuse_all(process, stream, "", _QUEUE_FULL_REASON)
        return self._payouts.pop(process, [])

    def epoch(self) -> dict[ProcessId, list[Payout]]:
        """Verifies queued lines and returns the payouts by process. Call once per epoch."""
        self._queue.epoch()
        return {process: self._payouts.pop(process, []) for process in list(self._payouts)}

    def finish(self, process: ProcessId) -> list[Payout]:
        """Verifies queued and unterminated lines on exit. Call once, before closing the lease."""
        left = self._queue.finish(process)
        if left:
            self._refuse_all(process, None, "", f"it ended before its last lines: {left} chunks")
        for stream in ("stdout", "stderr"):
            splitter = self._splitters.pop((process, stream), None)
            if splitter is not None and not left:
                for line in splitter.finish():
                    self._judge(process, stream, line)
        return self._payouts.pop(process, [])

    def is_open(self, process: ProcessId) -> bool:
        """Returns whether any reward of the process can still pay."""
        if process in self._forwarded:
            return True
        return any(self._can_pay(reward) for reward in self._subscriptions.get(process, ()))

    def results(self, process: ProcessId) -> int:
        """Returns how many results of the process were paid."""
        return self._results.get(process, 0)

    def earned(self, process: ProcessId) -> int:
        """Returns the credits that the process was paid."""
        return self._earned.get(process, 0)

    def take_refusals(self) -> list[Refusal]:
        """Returns the rejections since the last call: the first 1,024, at most 128 per process."""
        self._refused.clear()
        taken, self._refusals = self._refusals, []
        return taken

    @property
    def unjudged(self) -> Mapping[ProcessId, int]:
        """Number of rejections per process caused by a verification timeout or backlog."""
        return self._unjudged

    def _reads_stream(self, process: ProcessId, stream: Stream) -> bool:
        if process in self._forwarded and stream in self._forwarded[process][0]:
            return True
        return any(stream in r.resolver.streams for r in self._subscriptions.get(process, ()))

    def _can_pay(self, reward: _Reward) -> bool:
        return self._ledger.free_balance(reward.config.sponsor) > 0

    def _judge(self, process: ProcessId, stream: Stream, line: str) -> None:
        if process in self._forwarded:
            streams, send = self._forwarded[process]
            if stream in streams:
                send(stream, line)
        for reward in self._subscriptions.get(process, ()):
            if stream not in reward.resolver.streams:
                continue
            # Check the lease and escrow first, because the resolver marks accepted results as paid.
            if not self._ledger.is_leased(process):
                self._refuse(process, reward, line, "the process is dead")
                continue
            if not self._can_pay(reward):
                if stream == "report":
                    self._refuse(process, reward, line, "the sponsor's escrow is empty")
                continue
            verdict = reward.resolver.judge(process, line)
            if verdict.accepted:
                self._payouts.setdefault(process, []).append(
                    self._pay(process, reward, line, verdict.worth)
                )
            elif not verdict.silent:
                self._refuse(process, reward, line, verdict.why, unjudged=verdict.unjudged)

    def _refuse_all(
        self,
        process: ProcessId,
        stream: Stream | None,
        line: str,
        why: str,
        *,
        unjudged: bool = True,
    ) -> None:
        for reward in self._subscriptions.get(process, ()):
            if stream is None or stream in reward.resolver.streams:
                self._refuse(process, reward, line, why, unjudged=unjudged)

    def _pay(
        self, process: ProcessId, reward: _Reward, line: str, worth: ResultScore | None
    ) -> Payout:
        config = reward.config
        due, kappa = config.pays_credits, None
        if worth is not None and worth.improvement is not None:
            # The sponsor keeps the fraction, so splitting an improvement never earns more.
            due, kappa = gain_credits(config.pays_credits, worth.bits_q32), config.pays_credits
        paid = self._ledger.reward(process, config.sponsor, due)
        if not min(1, due) <= paid <= due:
            raise InternalError(
                f"reward {config.name!r} paid {paid} credits, expected 1 to {due}",
                code="MX1302",
            )
        self._results[process] = self._results.get(process, 0) + 1
        self._earned[process] = self._earned.get(process, 0) + paid
        return Payout(
            process=process,
            reward=config.name,
            sponsor=config.sponsor,
            credits=paid,
            line=line,
            worth=worth,
            kappa_credits=kappa,
        )

    def _refuse(
        self,
        process: ProcessId,
        reward: _Reward,
        line: str,
        why: str,
        *,
        unjudged: bool = False,
    ) -> None:
        if unjudged:
            self._unjudged[process] = self._unjudged.get(process, 0) + 1
        if (
            len(self._refusals) >= REFUSALS_MAX
            or self._refused[process] >= REFUSALS_PER_PROCESS_MAX
        ):
            return
        self._refused[process] += 1
        self._refusals.append(
            Refusal(process=process, reward=reward.config.name, line=line, why=why)
        )
