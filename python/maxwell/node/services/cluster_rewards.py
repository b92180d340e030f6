"""The engine's part in rewards that a cluster's jobs share; see `maxwell.cluster.jobs.rewards`.

Three nodes may be involved. The job's node forwards its output lines. The reward's *owner* node
*verifies* them, so that no result is paid twice. The node with the job's account *pays*, and the
job's node then *advances* those earnings to the running process. A repeated request has the same
`batch` ID, and gets the stored answer. `_rewards` are the configured rewards that pay per result.
The others, for predictions and proofs, are `_pinned`: their jobs must run on the reward's owner.
"""

from __future__ import annotations

import hashlib
import json
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.config.result_verifier_options import is_ratio_scored
from maxwell.errors import ConfigError
from maxwell.market.fixed_point_math import gain_credits
from maxwell.market.resolver_interface import ResolverState
from maxwell.node.rpc import reward_messages as rpc
from maxwell.node.services.reward_funding import NODE_PREFIX
from maxwell.records.api.daily_usage import Used

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.config import RewardConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.services.resource_reference_checks import ResourceCatalog
    from maxwell.node.storage.exit_history import ExitHistory
    from maxwell.node.storage.state import PersistentState
    from maxwell.node.storage.usage import UsageTracker

JOBS_MAX: Final = 10_000
"""The number of most recently active jobs whose verifier state is retained."""
VERIFY_BUDGET_S: Final = 0.02
"""A request verifies no further lines after this time, so that it does not stall the engine."""
_ADVANCE_SPONSOR: Final = "cluster:advance"


class _JobState(msgspec.Struct):
    """The ID and outcome of a job's latest `VerifyResults` and `PayResults` requests."""

    used_s: float = 0.0
    verified: tuple[str, rpc.Verdicts] = ("", rpc.Verdicts())
    paid: tuple[str, rpc.Verdicts] = ("", rpc.Verdicts())


class ClusterRewardService:
    """Forwards the results of local processes, and verifies and pays forwarded results."""

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        usage: UsageTracker,
        exited: ExitHistory,
        catalog: ResourceCatalog,
    ) -> None:
        self._engine = engine
        self._usage, self._exited = usage, exited
        self._ledger, self._book = engine.economy.ledger, engine.economy.rewards
        self._rewards = {n: r for n, r in self._book.by_name.items() if n.startswith(NODE_PREFIX)}
        self._fingerprints = {name: _fingerprint(r.config) for name, r in self._rewards.items()}
        self._verified_elsewhere = {name for name, value in self._fingerprints.items() if value}
        self._catalog = catalog
        self._pinned = {
            r.name: _fingerprint(r) for r in catalog.rewards if r.name not in self._rewards
        }
        self._table = persistent.store.table("reward_jobs", _JobState, is_binding=True)
        rows: dict[int, _JobState] = self._table.load()
        self._jobs = dict(sorted(rows.items(), key=lambda item: item[1].used_s))
        self._outbox: dict[int, rpc.ResultLines] = {}
        engine.economy.remote_jobs = self._jobs.keys()

    def enable_forwarding(self) -> None:
        """Forwards results that this node cannot verify alone. Call before starting processes."""
        self._engine.economy.forward_rewards = self._subscribe
        self._catalog.reward_owners = dict.fromkeys(self._pinned)

    def take_lines(self) -> Sequence[rpc.ResultLines]:
        """Returns the output that must be sent to the API process."""
        outbox, self._outbox = self._outbox, {}
        return list(outbox.values())

    def _subscribe(self, entry: ProcessEntry) -> Sequence[str]:
        """Forwards the output for the rewards that are verified elsewhere, and returns them."""
        # A job that is away from home or may move has `result_streams`, and forwards every reward.
        names, streams = entry.config.rewards, set(entry.config.result_streams)
        if not streams:
            names = tuple(name for name in names if name in self._verified_elsewhere)
            streams.update(s for name in names for s in self._rewards[name].resolver.streams)
        if streams:
            self._book.forward(entry.pid, streams, partial(self._enqueue, entry, names))
        return names

    def _enqueue(self, entry: ProcessEntry, names: tuple[str, ...], stream: str, line: str) -> None:
        config = entry.config
        if entry.number not in self._outbox:
            self._outbox[entry.number] = rpc.ResultLines(
                entry.number, config.job_id, config.home_node, config.account, names, []
            )
        self._outbox[entry.number].lines.append((stream, line))

    def handle(self, operation: rpc.RewardOperation) -> rpc.RewardList | rpc.Verdicts:
        """Executes a request.

        Raises:
            ConfigError: MX1008 if the reward is not configured on this node.
        """
        match operation:
            case rpc.ListRewards():
                return rpc.RewardList(
                    {name: self._info(name) for name in self._rewards}, self._pinned
                )
            case rpc.VerifyResults():
                return self._verify(operation)
            case rpc.PayResults():
                return self._pay(operation)
            case rpc.SetRewardOwner(reward, node):
                if reward in self._pinned:
                    self._catalog.reward_owners[reward] = node
                elif not node:  # An empty name means that this node is the owner.
                    self._verified_elsewhere.discard(reward)
            case rpc.AdvanceEarnings(pid, verdicts):
                self._advance(pid, verdicts)
            case rpc.CloseRewards(pid):
                if (entry := self._running(pid)) is not None:
                    self._book.stop_forwarding(entry.pid)
                    self._notify_if_closed(entry)
        return rpc.Verdicts()

    def _info(self, name: str) -> rpc.RewardInfo:
        reward = self._rewards[name]
        config = reward.config
        # A result that is paid per bit can cost arbitrarily little.
        price = 1 if is_ratio_scored(config.resolver, config.options) else config.pays_credits
        payable = -(-self._ledger.free_balance(config.sponsor) // price)
        streams = tuple(sorted(reward.resolver.streams))
        return rpc.RewardInfo(streams, self._fingerprints[name], payable)

    def _verify(self, request: rpc.VerifyResults) -> rpc.Verdicts:
        key, state = self._job_state(request)
        last_id, verdicts = state.verified
        if last_id != request.batch:
            resolver = self._rewards[request.reward].resolver
            deadline_s = self._engine.clock.source.monotonic_s() + VERIFY_BUDGET_S
            consumed = results = bits_q32 = 0
            for stream, line in request.lines:
                if results >= request.limit or (
                    consumed and self._engine.clock.source.monotonic_s() > deadline_s
                ):
                    break
                consumed += 1
                if stream in resolver.streams and (verdict := resolver.judge(key, line)).accepted:
                    results += 1
                    bits_q32 += 0 if verdict.worth is None else verdict.worth.bits_q32
            verdicts = rpc.Verdicts(consumed, results, bits_q32)
            state.verified = request.batch, verdicts
        return verdicts

    def _pay(self, request: rpc.PayResults) -> rpc.Verdicts:
        _, state = self._job_state(request)
        last_id, last_answer = state.paid
        if last_id == request.batch:
            return last_answer
        config = self._rewards[request.reward].config
        escrow = self._ledger.free_balance(config.sponsor)
        results = min(request.verdicts.results, self._info(request.reward).payable)
        due = results * config.pays_credits
        if is_ratio_scored(config.resolver, config.options):
            due = gain_credits(config.pays_credits, request.verdicts.bits_q32)
        credits = min(escrow, due)
        paid = replace(request.verdicts, results=results, credits=credits, is_open=credits < escrow)
        if results and (entry := self._running(request.pid)) is not None:
            self._credit(entry, config.sponsor, paid)
        elif results:  # The process is not running here, so a negative `endow` pays its account.
            account = self._ledger.grants.root_account(request.account)
            self._ledger.endow(account, config.sponsor, -credits)
            self._usage.record_bill(account, Used(earned_credits=credits, results=results))
            self._add_to_exit_status(request.pid, paid)
        if credits and not paid.is_open:
            for entry in self._engine.processes:
                self._notify_if_closed(entry)
        state.paid = request.batch, paid
        return paid

    def _advance(self, pid: int, paid: rpc.Verdicts) -> None:
        entry = self._running(pid)
        if entry is None:
            self._add_to_exit_status(pid, paid)
            return
        # The home node has paid the job's account. The process gets up to as much from its account
        # here, through a temporary sponsor, because `Ledger.reward` pays only from a sponsor.
        credits = min(paid.credits, self._ledger.balance(entry.config.account))
        self._ledger.open_sponsor(_ADVANCE_SPONSOR)
        self._ledger.endow(entry.config.account, _ADVANCE_SPONSOR, credits)
        self._credit(entry, _ADVANCE_SPONSOR, replace(paid, credits=credits))
        self._ledger.close_sponsor(_ADVANCE_SPONSOR)

    def _credit(self, entry: ProcessEntry, sponsor: str, paid: rpc.Verdicts) -> None:
        self._ledger.reward(entry.pid, sponsor, paid.credits)
        entry.earnings.credits += paid.credits
        entry.earnings.results += paid.results
        entry.earnings.bits_q32 += paid.bits_q32
        self._engine.wake(entry)  # Bits change the bid multiplier, even if they are unpaid.
        if paid.credits:
            self._engine.fund(entry, paid.credits)

    def _add_to_exit_status(self, pid: int, paid: rpc.Verdicts) -> None:
        if (exited := self._exited.get(pid)) is not None:
            process = replace(
                exited.process,
                earned_credits=exited.process.earned_credits + paid.credits,
                results=exited.process.results + paid.results,
                bits_q32=exited.process.bits_q32 + paid.bits_q32,
            )
            self._exited.update(replace(exited, process=process))

    def _notify_if_closed(self, entry: ProcessEntry) -> None:
        if entry.earnings.rewards_open and not self._engine.economy.accepts_reports(entry):
            entry.earnings.rewards_open = False
            self._engine.send(entry, {"op": "rewards", "pid": entry.pid, "open": False})

    def _running(self, pid: int) -> ProcessEntry | None:
        entry = self._engine.processes.by_number.get(pid)
        return entry if entry and entry.is_alive and self._ledger.is_leased(entry.pid) else None

    def _job_state(self, request: rpc.VerifyResults | rpc.PayResults) -> tuple[int, _JobState]:
        """Returns the key that identifies a job to result verifiers, and the job's state.

        Also stages the state for the next commit.
        """
        if request.reward not in self._rewards:
            raise ConfigError(f"reward {request.reward!r} is no longer configured", code="MX1008")
        # The key is negative, so it cannot collide with a local process ID.
        key = -1 - int.from_bytes(hashlib.sha256(request.job.encode()).digest()[:7])
        state = self._jobs[key] = self._table[key] = self._jobs.pop(key, None) or _JobState()
        state.used_s = self._engine.clock.source.wall_s()
        if len(self._jobs) > JOBS_MAX:
            oldest = next(iter(self._jobs))
            del self._jobs[oldest], self._table[oldest]
            for reward in self._rewards.values():
                if isinstance(reward.resolver, ResolverState):
                    reward.resolver.forget(oldest)
        return key, state


def _fingerprint(config: RewardConfig) -> str:
    """Identifies a reward across nodes. It is empty if each node can verify it alone."""
    if config.resolver == "regex" and not is_ratio_scored(config.resolver, config.options):
        return ""  # It pays each job for improving on its own best value.
    text = json.dumps([config.name, config.resolver, config.options], sort_keys=True, default=str)
    return hashlib.sha256(text.encode()).hexdigest()[:32]
