"""Gathers the verdicts and the usage of a node's judged batches for `market.batch_weights`.

Batches in one *pool*, which is an account or the whole node, are *rivals* for a scarce resource. A
batch that solves less for the same cost gets a lower *weight*, and so a smaller share. Its
*standing* is that result as its status shows it. A node *holds* a batch if it stores the batch's
progress; the jobs of another node's batch are *guests* here.
"""

from __future__ import annotations

from fractions import Fraction
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, Protocol

from maxwell.config.account_names import split_account
from maxwell.config.schema import URGENCY_MILLIS_DEFAULT
from maxwell.engine.core.judged_exits import judging_of
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.gateway.shared.rate_limit_ipc import PATIENCE_DIVISOR
from maxwell.market import batch_weights as policy
from maxwell.market.batch_weights import Evidence
from maxwell.records.batch_standing import STANDING_S, Standing
from maxwell.units import NS_PER_MS, NS_PER_S, PPM

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from maxwell.config import ProcessConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import Message
    from maxwell.records.batch_standing import Resource

type Measure = Literal["energy", "local_energy", "cost"]

_MEASURES: Final[dict[Resource, Measure]] = {
    "rate_limit": "energy",
    "model_power": "energy",
    "cpu": "local_energy",
    "dollars": "cost",
}
_NODE_POOL: Final = "*"
"""No account has this name."""
_TALLY_LIFE_NS: Final = 60 * NS_PER_S
"""A cluster batch that has had no job here for this long may have been replaced by a namesake."""
_TALLIES_MAX: Final = 1_024
_BATCHES_MAX: Final = 1_024


class _Limit(NamedTuple):
    patience_ms: int
    learnt_ns: int  # When a client of the batch first gave up.


class BatchPatience:
    """Limits how long a batch's calls wait for better batches, once a client has timed out."""

    def __init__(self) -> None:
        self._limits: dict[str, _Limit] = {}

    def limit_ms(self, batch: str) -> int | None:
        """Returns how long a batch's weight may delay a call; None if no client has given up."""
        limit = self._limits.get(batch)
        return None if limit is None else limit.patience_ms

    def on_given_up(self, batch: str, waited_ns: int, now_ns: int) -> None:
        """Lowers a batch's limit after a client has given up on a call that waited `waited_ns`.

        The limit falls to a quarter of that wait. If the call began after the batch got a limit,
        then limiting has not helped, so it falls to 0 and the batch's calls are no longer delayed.
        """
        patience_ms = waited_ns // (PATIENCE_DIVISOR * NS_PER_MS)
        limit = self._limits.get(batch, _Limit(patience_ms, now_ns))
        was_limited = now_ns - waited_ns > limit.learnt_ns
        patience_ms = 0 if was_limited else min(patience_ms, limit.patience_ms)
        self._limits[batch] = _Limit(patience_ms, limit.learnt_ns)
        if len(self._limits) > _BATCHES_MAX:
            del self._limits[next(iter(self._limits))]

    def forget(self, batch: str) -> None:
        """Lets a later batch of this name start afresh."""
        self._limits.pop(batch, None)


class HeldBatch(Protocol):
    """A batch whose progress this node stores."""

    @property
    def config(self) -> ProcessConfig: ...
    @property
    def tally(self) -> BatchTally: ...
    def on_weighed(self, standing: Standing) -> None: ...


class BatchUsage(NamedTuple):
    """What some of a batch's jobs have used."""

    used_uj: int = 0
    metered_uj: int = 0
    """The part without model calls, and without rent, which would count against slow tasks."""
    cost_microusd: int = 0

    def plus(self, job: ProcessEntry) -> BatchUsage:
        usage, earlier = job.bill.usage, job.job.earlier_usage
        metered_uj = job.energy_uj + (0 if earlier is None else earlier.energy_uj)
        return BatchUsage(
            self.used_uj + usage.used_uj,
            self.metered_uj + metered_uj + job.sandboxes.bill().energy_uj,
            self.cost_microusd + sum(model.cost_microusd for model in usage.models),
        )

    def measured(self, measure: Measure) -> int:
        match measure:
            case "energy":
                return self.used_uj
            case "local_energy":
                return self.metered_uj
            case "cost":
                return self.cost_microusd


class BatchTally(NamedTuple):
    """A batch's tasks that have ended."""

    solved: int = 0
    ended: int = 0
    usage: BatchUsage = BatchUsage()
    last_exit_ns: int = 0


class BatchWeights(Subsystem):
    """Weighs the judged batches that compete for one of this node's resources.

    Whatever divides a resource groups batches by `pool_of`, and calls `weigh` for each pool. A
    batch's `evidence` is its *tally* of ended tasks plus the usage of its running jobs. A held
    batch has a stored tally for the whole cluster. For any other, `forget` tallies the jobs here.

    Attributes:
        held: the batches that this node holds, by name. A daemon sets it.
        patience: how long their weights may delay the calls of batches.
    """

    def __init__(self, engine: EngineContext) -> None:
        self._engine = engine
        self.held: Mapping[str, HeldBatch] = {}
        self.patience: Final = BatchPatience()
        self._tallies: dict[str, BatchTally] = {}
        """What the jobs of each cluster batch have done here, ordered by their latest exit."""
        self._running: dict[str, dict[ProcessEntry, None]] = {}
        """The jobs that have started, by batch."""
        self._guest_standings: dict[str, tuple[Standing, int]] = {}
        """The standing of each running batch that another node holds, and when it was weighed."""

    def pool_of(self, config: ProcessConfig) -> str | None:
        """Returns a name that a batch or its job shares with its rivals; None if it has none."""
        scope = self._engine.config.verdict_weights
        is_in_batch = config.is_template or bool(config.batch_name)
        if scope == "off" or not (config.judge and is_in_batch) or _has_own_bid(config):
            return None
        return _NODE_POOL if scope == "node" else self._account_of(config)

    def running_count(self, name: str) -> int:
        """Returns the number of a judged batch's jobs on this node."""
        return len(self._running.get(name, ()))

    def has_default_parallel(self, name: str) -> bool:
        """Returns whether a batch has no `parallel` of its own. Only its holder knows that."""
        batch = self.held.get(name)
        return batch is not None and batch.config.has_default_parallel

    def evidence(self, name: str, measure: Measure) -> Evidence:
        """Returns a judged batch's record, including the usage of its jobs on this node."""
        tally, jobs, running = self._tally(name), self._running.get(name, ()), BatchUsage()
        for job in jobs:
            running = running.plus(job)
        return Evidence(
            solved=tally.solved,
            ended=tally.ended,
            ended_cost=tally.usage.measured(measure),
            running=len(jobs),
            running_cost=running.measured(measure),
        )

    def weigh(
        self,
        resource: Resource,
        names: Iterable[str],
        evidence: Mapping[str, Evidence] | None = None,
        shares_ppm: Mapping[str, int] | None = None,
    ) -> dict[str, int]:
        """Returns the weights of one pool's rivals for a resource, and updates their statuses.

        Args:
            resource: the resource that is scarce.
            names: the batches that want it.
            evidence: replaces the records that this node has.
            shares_ppm: the shares to show, if they do not follow from the weights alone.
        """
        measure = _MEASURES[resource]
        records = {
            name: self.evidence(name, measure) if evidence is None else evidence[name]
            for name in names
        }
        weights_ppm = policy.weigh(records)
        leader = _leader(records, weights_ppm)
        for name, share_ppm in (shares_ppm or policy.shares_ppm(weights_ppm)).items():
            is_behind = weights_ppm[name] < PPM
            standing = Standing(
                resource=resource,
                weight_ppm=weights_ppm[name],
                share_ppm=share_ppm,
                rivals=len(records) - 1,
                solved=records[name].solved,
                used=records[name].cost,
                leader=leader if is_behind and self._may_name(leader, name) else "",
            )
            if (batch := self.held.get(name)) is not None:
                batch.on_weighed(standing)
            elif name in self._running:
                self._guest_standings[name] = standing, self._engine.clock.elapsed_ns
        return weights_ppm

    def guest_standing(self, name: str) -> Standing | None:
        """Returns the present standing of a batch that another node holds, if it has one."""
        standing, weighed_ns = self._guest_standings.get(name, (None, 0))
        is_current = self._engine.clock.elapsed_ns - weighed_ns < STANDING_S * NS_PER_S
        return standing if is_current else None

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        """Adds no fields. The hook only serves to note that a judged batch's job is starting."""
        if not (entry.config.judge and (name := entry.config.batch_name)):
            return {}
        if name not in self._running and name in self._tallies:
            absence_ns = self._engine.clock.elapsed_ns - self._tallies[name].last_exit_ns
            if absence_ns > _TALLY_LIFE_NS:
                del self._tallies[name]
                self.patience.forget(name)
        self._running.setdefault(name, {})[entry] = None
        return {}

    def forget(self, entry: ProcessEntry) -> None:
        """Notes the end of a job, or of the command that its judge follows."""
        name = entry.config.batch_name
        if (jobs := self._running.get(name)) is None or entry not in jobs:
            return
        del jobs[entry]
        if not jobs:
            del self._running[name]
            self._guest_standings.pop(name, None)
        if entry.config.cluster_batch:
            self._count_exit(name, entry)

    def _count_exit(self, name: str, entry: ProcessEntry) -> None:
        solved, ended, usage, _ = self._tallies.pop(name, BatchTally())
        if not entry.judge.is_next:  # Otherwise, the judge's usage will include the command's.
            judging = judging_of(entry)
            solved += judging is not None and judging.is_accepted
            ended += 1
            usage = usage.plus(entry)
        self._tallies[name] = BatchTally(solved, ended, usage, self._engine.clock.elapsed_ns)
        if len(self._tallies) > _TALLIES_MAX:
            del self._tallies[next(iter(self._tallies))]

    def _tally(self, name: str) -> BatchTally:
        batch = self.held.get(name)
        return self._tallies.get(name, BatchTally()) if batch is None else batch.tally

    def _account_of(self, config: ProcessConfig) -> str:
        """Returns the account or grant that pays. All nodes' default accounts count as one."""
        account = config.home_account or config.account
        name = split_account(account).name
        return name if name == self._engine.economy.common_account else account

    def _may_name(self, rival: str, name: str) -> bool:
        """Returns whether the status of `name` may name `rival`: only if they share an account."""
        batch, other = self.held.get(name), self.held.get(rival)
        if batch is None or other is None:
            return self._engine.config.verdict_weights == "account"
        return self._account_of(other.config) == self._account_of(batch.config)


def _has_own_bid(config: ProcessConfig) -> bool:
    has_urgency = config.has_explicit_urgency or config.urgency_millis != URGENCY_MILLIS_DEFAULT
    return has_urgency or config.bid_ppm is not None


def _leader(records: Mapping[str, Evidence], weights_ppm: Mapping[str, int]) -> str:
    """Returns the batch with the full weight that has solved the most for its cost."""
    ahead = (name for name, weight_ppm in weights_ppm.items() if weight_ppm == PPM)
    return max(
        ahead, key=lambda n: Fraction(records[n].solved, max(1, records[n].cost)), default=""
    )
