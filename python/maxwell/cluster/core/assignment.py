"""Decides which nodes may run a job, and builds the writes that offer or claim it.

A job is placed by the power of two choices: the local node or a random peer. Always choosing the
best node would overload it, because all nodes see the same stale metrics. Local placement needs no
messages, so while a local core is free, a job moves only for notably cheaper energy.

A job's `home` is the node of its paying account. To run anywhere else, it needs credits that were
reserved there: a claim moves one of `row.grants` to `row.lives`, the attempts that are yet unpaid.

Three tests of a node build on each other: `_is_capable` has the hard requirements, `is_eligible`
also asks that no capable node has fewer drawbacks, and `can_claim` adds that this node has room.

A job that `is_queued` waits until a node with free cores pulls it from the work queue. Any other is
*offered* to one node, by writing that name to `row.node`. Either way, the node then *claims* it.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.job_status import yields_to
from maxwell.cluster.core.membership import GROUP_SIZE
from maxwell.cluster.core.provider_reach import is_cut_off, reaches
from maxwell.cluster.core.row_versions import required_schema
from maxwell.cluster.core.state_schema import Endpoint, JobRow, NodeRow, RemoteAttempt
from maxwell.records.attempts import ATTEMPTS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from random import Random

    from maxwell.cluster.core.actions import WriteJob
    from maxwell.cluster.core.capacity import Capacity
    from maxwell.cluster.core.job_cache import JobCache
    from maxwell.cluster.core.leases import LeaseManager
    from maxwell.cluster.core.membership import Membership

TOO_HOT: Final = ("distress", "draining", "asleep")
"""Thermal states in which a node accepts no jobs."""
UNPAID_ATTEMPTS_MAX: Final = 16
"""Maximum number of a job's remote attempts that may await payment.

At the limit, the job is not assigned until the node it was submitted to pays for them.
"""
JOB_MW = 1_000
"""The assumed power draw of a job until its node's next heartbeat."""
MOVE_COST_RATIO = 1.1
"""The local-to-remote cost ratio at which a job moves despite a free local core."""


class JobAssignment:
    """Assigns jobs to this node, to a peer or to the work queue.

    Attributes:
        has_queue: whether this node can use the work queue.
        holds_accounts: returns whether this node may draw on its own accounts.
        queued: the names of the queued jobs that this node coordinates, and when it first saw each.
        assigned: the number of jobs offered to each peer since its last heartbeat.
    """

    def __init__(
        self,
        members: Membership,
        cache: JobCache,
        leases: LeaseManager,
        capacity: Capacity,
        rng: Random,
    ) -> None:
        self._members, self._cache, self._leases = members, cache, leases
        self._capacity, self._rng = capacity, rng
        self._name: Final = members.name
        self.has_queue = False
        self.holds_accounts: Callable[[], bool] = lambda: True
        self.queued: Final[dict[str, int]] = {}
        self.assigned: Final[dict[str, int]] = {}

    def pick_node(self, row: JobRow) -> str:
        """Returns the best node for a job once it is funded, or an empty string."""
        return self.choose_node(as_funded(replace(row, schema=required_schema(row))))

    def first_node(self, row: JobRow) -> str:
        """Returns the node for a new job, or an empty string to leave it waiting."""
        if row.gpus:
            return ""  # It must not overtake the jobs in `GpuQueue`.
        row = as_funded(replace(row, schema=required_schema(row)))
        if not self.is_queued(row):
            target = self.choose_node(row)
            return "" if target == self._name and not self.can_claim(row) else target
        is_local = not self.queued and self.is_preferred() and self.can_claim(row)
        return self._name if is_local else ""

    def submit(self, row: JobRow, target: str) -> WriteJob | None:
        """Returns the write that creates a job, or None if its name is still in use."""
        before = self._cache.rows.get(row.name)
        if before is not None and not yields_to(before, row):
            return None
        row = replace(row, schema=required_schema(row))
        if before is not None and before.lives:  # The new job inherits the unpaid attempts.
            row = replace(row, lives=before.lives, fence=before.fence)
        if target == self._name and self._leases.epoch:
            return self.claim(row)
        self.count_assignment(target)
        return self._cache.write(replace(row, node=target))

    def is_queued(self, row: JobRow) -> bool:
        """Returns whether a job uses the work queue. A restart skips it, except in a batch."""
        if not self.has_queue or row.is_urgent or _is_tied(row):
            return False
        if row.schema > self._members.ring.schema:
            return False  # A node that cannot read the row would discard its message.
        was_claimed_before = row.fence > 0
        return not row.gpus and (bool(row.batch) or not was_claimed_before)

    def can_claim(self, row: JobRow) -> bool:
        """Returns whether this node may run a job, and has room for it now."""
        local, capacity = self._members.nodes.get(self._name), self._capacity
        if local is None or not self.is_eligible(row, local):
            return False
        if row.home == self._name and not self.holds_accounts():
            return False
        if _is_tied(row):
            return True
        if row.gpus and capacity.free_gpus() < row.gpus:
            return False
        is_queued = self.is_queued(row)
        if is_queued and not capacity.pacing.has_room(row):
            return False
        cores = (row.cores or capacity.cores) if is_queued else 0
        return capacity.fits(cores, row.memory_bytes, capacity.free())

    def must_leave(self, row: JobRow) -> bool:
        """Returns whether a running job should move away from this node.

        It should once a drain has no deadline left, or if a problem has made this node hand the
        job's account over to a peer.
        """
        if self._leases.is_shutting_down:  # The engine stops the job, which may yet succeed.
            return False
        is_unpaid = row.home == self._name != self._members.ring.holder_of(self._name)
        is_evicting = self._leases.is_draining and not self._leases.metrics.drain_deadline
        return is_evicting or (is_unpaid and bool(self._leases.metrics.problem))

    def is_preferred(self) -> bool:
        """Returns whether this node has an unused core, and no watched peer is a better place."""
        local, capacity = self._leases.metrics, self._capacity
        unused_cores = capacity.free().unshared_cores
        if unused_cores == capacity.cores:  # The measured power is that of jobs that have exited.
            local = replace(local, headroom_mw=max(local.headroom_mw, capacity.idle_headroom_mw))
        peers = (self._members.nodes[name] for name in self._members.ring.group)
        return unused_cores > 0 and not has_cheaper_peer(local, peers)

    def offer(self, row: JobRow, *, target: str = "") -> WriteJob:
        """Offers a job to `target`, or by default to the queue or the best eligible node."""
        if row.pid:
            previous = (*row.previous, (row.node, row.pid))[-ATTEMPTS_MAX:]
            row = replace(row, restarts=row.restarts + 1, previous=previous)
        if not (target or row.gpus or self.is_queued(row)):
            target = self.choose_node(row)
        if target == self._name and self.can_claim(row):
            return self.claim(row)
        self.count_assignment(target)
        return self._cache.write(replace(row, state="waiting", node=target, pid=0))

    def choose_node(self, row: JobRow, *, exclude: str = "") -> str:
        """Chooses an eligible node for a job, from this node's group if possible."""
        nodes = self._members.nodes

        def eligible(*names: str) -> Iterator[NodeRow]:
            known = (nodes[name] for name in names if name != exclude and name in nodes)
            return (
                node for node in known if self.is_eligible(row, node) and self.has_gpus(row, node)
            )

        if row.vm_checkpoint is not None:
            return next((node.name for node in eligible(*row.vm_checkpoint.holders)), "")
        if _is_tied(row) and any(eligible(row.home)):
            return row.home
        ring = self._members.ring
        found = [*eligible(self._name, *ring.group)] or islice(eligible(*ring.up), GROUP_SIZE)
        loaded = [self._with_current_load(n) if n.name == self._name else n for n in found]
        return choose_node(loaded, self.assigned, self._rng, self._name, row.cores)

    def node_that_reaches(self, row: JobRow, endpoint: Endpoint) -> str:
        """Chooses a peer for a job, once this node has published that it is cut off for it."""
        nodes = self._members.nodes.values()
        local = self._members.nodes.get(self._name)
        if local is None or not is_cut_off(row, local, nodes):
            return ""
        row = as_funded(replace(row, refused=(self._name,)))
        found = [node for node in nodes if reaches(node, endpoint) and self.is_eligible(row, node)]
        return choose_node(found, self.assigned, self._rng, self._name, row.cores)

    def free_gpus(self, node: NodeRow) -> int:
        """Returns a node's free cards; for a peer, as of its last heartbeat."""
        return self._capacity.free_gpus() if node.name == self._name else node.free_gpus

    def has_gpus(self, row: JobRow, node: NodeRow) -> bool:
        """Returns whether a node has a job's cards, beside those of jobs that are moving there."""
        if not row.gpus:
            return True
        rows, attempts = self._cache.rows, self._cache.attempts
        moving = (
            rows.get(n) for n, a in attempts.items() if a.target == node.name and n != row.name
        )
        return self.free_gpus(node) - sum(other.gpus for other in moving if other) >= row.gpus

    def _with_current_load(self, local: NodeRow) -> NodeRow:
        """Returns this node's row with its current load, in which a job counts once per core."""
        active = self._capacity.cores - self._capacity.free().unshared_cores
        new_mw = JOB_MW * max(0, active - local.jobs)
        return replace(local, jobs=active, headroom_mw=max(0, local.headroom_mw - new_mw))

    def is_eligible(self, row: JobRow, node: NodeRow) -> bool:
        """Returns whether a node may run a job, whatever its current load."""
        if not self._is_capable(row, node):
            return False
        if row.vm_checkpoint is not None:
            return True
        # A job goes to a node where it has failed, or that is too small, only if none is better.
        drawback = self._drawback(row, node)
        if not any(drawback):
            return True
        row = as_funded(row)
        return not any(
            self._drawback(row, other) < drawback and self._is_capable(row, other)
            for other in self._members.nodes.values()
        )

    def _drawback(self, row: JobRow, node: NodeRow) -> tuple[bool, bool, bool, int]:
        """Returns a node's drawbacks for a job, the gravest first. A lower tuple is better."""
        is_small = 0 < node.memory_bytes < row.memory_bytes
        lacks_provider = is_cut_off(row, node, self._members.nodes.values())
        recency = row.failed_on.index(node.name) + 1 if node.name in row.failed_on else 0
        return is_small, lacks_provider, node.name in row.avoided, recency

    def _is_capable(self, row: JobRow, node: NodeRow) -> bool:
        if node.name in row.refused or len(row.lives) >= UNPAID_ATTEMPTS_MAX:
            return False
        # A home node pays from its own ledger, which is empty while a peer holds its accounts.
        is_home = node.name == row.home
        is_funded = self._members.ring.holder_of(row.home) == row.home if is_home else row.grants
        if not is_funded or node.gpus < row.gpus:
            return False
        if node.schema_max < row.schema:
            return False
        is_local = node.name == self._name
        if row.vm_checkpoint is not None:
            # Even a drained or hot node takes a VM back, rather than lose its progress.
            is_holder = node.name in row.vm_checkpoint.holders
            return is_holder and node.is_up and not (is_local and self._leases.is_shutting_down)
        if node.state != "up" or node.heat in TOO_HOT or max(1, node.cells) < row.cores:
            return False
        if row.vm is not None and not node.runs_vms:
            return False
        if not {*row.providers} <= {*node.providers}:
            return False
        return not (is_local and (self._leases.is_draining or self._capacity.is_full))

    def count_assignment(self, target: str) -> None:
        """Adds a job to the load estimate for a peer. Its next heartbeat resets the estimate."""
        if target not in ("", self._name):
            self.assigned[target] = self.assigned.get(target, 0) + 1

    def claim(self, row: JobRow) -> WriteJob:
        """Returns the write that reserves a job's next attempt for this node."""
        self._capacity.claimed[row.name] = row
        self._capacity.pacing.on_claim(row)
        fence, attempts, grants = row.fence + 1, row.lives, row.grants
        is_evacuee = row.evacuated_from not in ("", self._name) and self._name != row.home
        discount_ppm = self._leases.metrics.discount_ppm if is_evacuee else 0
        if self._name != row.home:
            attempt = RemoteAttempt(self._name, fence, grants[0], discount_ppm=discount_ppm)
            attempts, grants = (*attempts, attempt), grants[1:]
        reserved = replace(
            row,
            state="reserved",
            node=self._name,
            epoch=self._leases.epoch,
            fence=fence,
            pid=0,
            lives=attempts,
            grants=grants,
            discount_ppm=discount_ppm,
        )
        return self._cache.write(reserved)


def as_funded(row: JobRow) -> JobRow:
    """Returns a copy for choosing a node, as if its credits there were already reserved."""
    return replace(row, grants=("any",))


def _is_tied(row: JobRow) -> bool:
    """Returns whether a VM belongs on the node with its checkpoint or directory, however busy."""
    is_first_start = row.vm is not None and row.vm.is_implicit and not row.fence
    return is_first_start or row.vm_checkpoint is not None


def choose_node(
    nodes: Sequence[NodeRow],
    assigned: Mapping[str, int],
    rng: Random,
    local_node: str,
    cores: int = 1,
) -> str:
    """Chooses a node for a job; returns an empty string if there is none.

    Args:
        nodes: the eligible nodes.
        assigned: the number of jobs assigned to each node since its last heartbeat.
        local_node: the node making the decision.
        cores: the number of cores that the job requires; 0 for all.
    """
    local = [node for node in nodes if node.name == local_node]
    peers = [node for node in nodes if node.name != local_node]
    eligible = [node for node in peers if node.headroom_mw > JOB_MW * assigned.get(node.name, 0)]
    candidates = local + rng.sample(eligible or peers, min(2 - len(local), len(eligible or peers)))
    if not candidates:
        return ""
    best = min(candidates, key=lambda node: _cost(node, assigned.get(node.name, 0)))
    free_cores = local[0].cells - local[0].jobs - assigned.get(local_node, 0) if local else 0
    if free_cores > 0 and free_cores >= (cores or local[0].cells):
        local_cost, best_cost = (
            _cost(node, assigned.get(node.name, 0))[0] for node in (local[0], best)
        )
        if local_cost < MOVE_COST_RATIO * best_cost:
            return local_node
    return best.name


def has_cheaper_peer(local: NodeRow, peers: Iterable[NodeRow]) -> bool:
    """Returns whether a peer with an unused core has notably cheaper energy, or is cooler."""
    local_cost = _cost(local, 0)[0]
    return any(
        local.heat == "warm" or local_cost >= MOVE_COST_RATIO * _cost(peer, 0)[0]
        for peer in peers
        if peer.state == "up" and peer.heat in ("", "ok") and peer.jobs < peer.cells
    )


def _cost(node: NodeRow, assigned: int) -> tuple[float, float]:
    """Returns a node's sort key: the energy price weighted by load, then jobs per core.

    Most nodes charge the minimum price, so the price alone would not distinguish them.
    """
    headroom_mw = max(1, node.headroom_mw - JOB_MW * assigned)
    price = node.price_ppm * (1 + JOB_MW / headroom_mw)
    return price, (node.jobs + assigned) / max(1, node.cells)
