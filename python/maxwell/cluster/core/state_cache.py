"""A node's cached view of cluster state and of the jobs that it runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeAlias

from maxwell.cluster.core.state_schema import NO_COST, QUEUE_SCHEMA

if TYPE_CHECKING:
    from maxwell.cluster.core.actions import Amendment
    from maxwell.cluster.core.state_schema import JobRow, NodeRow, VmCheckpoint
    from maxwell.records.job_usage import JobUsage

CLOCK_STEP_MS_MAX: Final = 1_000
"""Maximum elapsed time counted between two clock readings; twice the polling interval.

The limit prevents a suspend of this node from making its peers appear unresponsive.
"""
WITHDRAWN_MAX: Final = 1_000
"""Maximum number of failed submissions' job IDs to retain. The oldest is evicted first."""


MoveFailure: TypeAlias = Literal["transfer", "incompatible", "unsupported"]
"""Why a node did not take a VM: the transfer failed, the node cannot restore its checkpoints, or
it cannot run the VM at all."""


class VmMove:
    """The progress of moving a running VM off this node."""

    def __init__(self) -> None:
        self.target = ""
        """The requested or latest destination; empty if no move is due."""
        self.is_active = False
        """Whether the VM is being sent to `target`."""
        self.failed: dict[str, MoveFailure] = {}
        """The nodes tried in this round."""
        self.rounds = 0
        self.retry_at_ms = 0

    def reset(self) -> None:
        """Cancels the move, unless the VM is already being sent."""
        if not self.is_active:
            self.target, self.failed, self.rounds, self.retry_at_ms = "", {}, 0, 0


class LocalAttempt:
    """One run of a cluster job on this node. Each restart is a new attempt.

    Args:
        job: the job ID.
        fence: the attempt's fencing token.
        epoch: the node's lease epoch at the start; 0 if adopted after an API process restart.
    """

    def __init__(self, job: str, fence: int, epoch: int) -> None:
        self.id: Final = job
        self.fence: Final = fence
        self.state: Literal["starting", "running", "refused", "ended"] = "starting"
        self.pid = 0
        self.exit_record = ""
        self.usage: JobUsage | None = None
        """The job's usage when this attempt ended; None if unknown."""
        self.cost = NO_COST
        """The cost of this attempt alone, once it has ended."""
        self.is_lost = False
        """Whether the attempt ended because its node or cell stopped."""
        self.has_failed = False
        """Whether the exit counts against the job's `retries`."""
        self.is_final = False
        """Whether the job must not be retried, for example after a kill or permanent error."""
        self.epoch = epoch
        """The job is paused unless the node holds a cluster lease with this generation number."""
        self.is_stopping = False
        self.seen_ms: int | None = None
        """When the reconciler first saw the attempt running."""
        self.target = ""
        """The node on which the job is to restart after a pending migration."""
        self.is_evacuating = False
        """Whether the job is leaving because this node has overheated."""
        self.move: Final = VmMove()
        self.checkpoint: VmCheckpoint | None = None
        """The checkpoint from which a VM continues after this attempt has ended."""
        self.results: Amendment | None = None
        """Adds the files that the attempt left to its job's row."""
        self.event = ""
        """Why the attempt ended with `checkpoint`, as a sentence for `maxwell why`."""

    def is_for(self, row: JobRow) -> bool:
        """Returns whether this attempt is the current attempt of the job in `row`."""
        return (self.id, self.fence) == (row.id, row.fence)


class NameClaim(NamedTuple):
    """Records which node has reserved a name for a pinned process (one that cannot migrate)."""

    node: str
    revision: int
    """The store revision at which the node first published the name."""


class ObservedRevision(NamedTuple):
    """The last observed revision of a record in the cluster store, and when it was received."""

    revision: int
    at_ms: int


_ORDER: Final = ("waiting", "reserved", "running", "ended")


def is_newer(row: JobRow, other: JobRow | None) -> bool:
    """Returns whether the first job row is newer than the second."""
    if other is None or row.id != other.id:
        return other is None or row.made_at > other.made_at
    return (row.fence, _ORDER.index(row.state)) > (other.fence, _ORDER.index(other.state))


class ClusterState:
    """Caches the node and job records (rows) of the cluster store, and tracks local jobs.

    Attributes:
        name: this node's name.
        nodes: node rows, by name.
        jobs: job rows, by name.
        attempts: local attempts, by job name.
        withdrawn: IDs of jobs whose submission failed, but which a delayed write may still create.
        name_claims: the names that nodes have reserved for processes that cannot migrate.
    """

    def __init__(self, name: str) -> None:
        self.name: Final = name
        self.nodes: dict[str, NodeRow] = {}
        self.jobs: dict[str, JobRow] = {}
        self.attempts: dict[str, LocalAttempt] = {}
        self.withdrawn: dict[str, None] = {}
        self.name_claims: dict[str, NameClaim] = {}
        self._node_revisions: dict[str, ObservedRevision] = {}
        self._job_revisions: dict[str, ObservedRevision] = {}
        self._failed_writes: dict[str, ObservedRevision] = {}
        """Failed job writes, tracked to delay their retries."""
        self._writes_in_flight: set[tuple[str, str]] = set()
        self._dirty: set[str] = set()
        self._amendments: dict[str, list[Amendment]] = {}
        self._rows_to_restore: dict[str, JobRow] = {}
        """Job rows from before a JetStream rollback."""
        self._clock_ms = 0
        self._awake_ms = 0
        """Elapsed time in which this node was awake and could receive heartbeats."""

    def on_job_update(self, name: str, row: JobRow | None, revision: int, now_ms: int) -> None:
        """Updates a job's cached state from the store; None means that the job was deleted."""
        seen = self._job_revisions.get(name)
        if seen is not None and seen.revision >= revision:
            return
        self._job_revisions[name] = ObservedRevision(revision, now_ms)
        cached = self._rows_to_restore.get(name)
        if cached is not None or self._needs_reconcile(name, row):
            self._dirty.add(name)
        if cached is not None:
            if is_newer(cached, row):
                return  # The newer cached row will be rewritten.
            del self._rows_to_restore[name]
        if row is None:
            self.jobs.pop(name, None)
        else:
            self.jobs[name] = row

    def forget_job(self, name: str, revision: int) -> None:
        """Drops a deleted job from the cache once JetStream has expired the delete marker.

        Does nothing if the job's key has changed since `revision`.
        """
        seen = self._job_revisions.get(name)
        if seen is not None and seen.revision == revision:
            del self._job_revisions[name]
            self.jobs.pop(name, None)
            self._dirty.add(name)

    def _needs_reconcile(self, name: str, row: JobRow | None) -> bool:
        """Returns whether a row update needs immediate reconciliation on this node.

        Unfinished jobs are also scanned once a second, and a job with a write in flight is
        reconciled when that write completes.
        """
        if ("job", name) in self._writes_in_flight:
            return False
        is_local = name in self.attempts or name in self._amendments
        if row is None or is_local:
            return is_local
        return row.state == "waiting" or row.node == self.name or row.id in self.withdrawn

    @property
    def members(self) -> dict[str, NodeRow]:
        """The rows of all nodes that have not been removed, including those that are down."""
        return {name: row for name, row in self.nodes.items() if not row.is_removed}

    @property
    def is_upgraded(self) -> bool:
        """Whether every member supports `QUEUE_SCHEMA`."""
        return all(node.schema_max >= QUEUE_SCHEMA for node in self.members.values())

    @property
    def unsettled(self) -> dict[str, JobRow]:
        """The cached rows that still need work."""
        return {name: row for name, row in self.jobs.items() if not row.is_settled}

    @property
    def group(self) -> list[str]:
        """The nearest peers that are up, successors first."""
        return self._ring_after(self.name)[:8]

    def successor_of(self, node: str) -> str:
        """Returns the next node that is up, or an empty string."""
        return next(iter(self._ring_after(node)), "")

    def _ring_after(self, node: str) -> list[str]:
        names = (row.name for row in self.nodes.values() if row.is_up and row.name != node)
        return sorted(names, key=lambda name: (name < node, name))

    def holder_of(self, home: str) -> str:
        """Returns the node that holds the accounts that were opened on `home`."""
        return next((n.name for n in self.nodes.values() if n.is_up and home in n.adopted), home)

    def account_of(self, row: JobRow) -> str:
        """Returns the name that a job's account has in this node's ledger, if it is held here."""
        return row.account if row.home == self.name else f"{row.account}@{row.home}"

    @property
    def has_work(self) -> bool:
        """Whether any job is queued for reconciliation."""
        return bool(self._dirty)

    def revision_of(self, name: str) -> int:
        """Returns the store revision at which a job was last seen to change, or 0."""
        return self._job_revisions.get(name, ObservedRevision(0, 0)).revision

    def excess_finished_jobs(self, retained: int) -> list[tuple[JobRow, int]]:
        """Returns all but the newest `retained` finished and billed jobs, with their revisions.

        Jobs are ordered by revision, oldest first, so that all nodes select the same ones.
        """
        finished = [
            (row, seen.revision)
            for row in self.jobs.values()
            if row.state == "ended" and not row.lives
            if (seen := self._job_revisions.get(row.name))  # Missing after a rollback.
        ]
        finished.sort(key=lambda entry: entry[1])
        return finished[: max(0, len(finished) - retained)]

    def amend(self, name: str, id: str, change: Amendment) -> None:  # noqa: A002
        """Queues an update to a job's stored state; it is reapplied after write conflicts."""
        self._amendments.setdefault(name, []).append(
            lambda row: change(row) if row.id == id else row
        )
        self._dirty.add(name)

    def withdraw(self, id: str) -> None:  # noqa: A002
        """Records the job ID of a failed submission.

        If a delayed write still creates the job, the reconciler cancels the job.
        """
        self.withdrawn[id] = None
        if len(self.withdrawn) > WITHDRAWN_MAX:
            del self.withdrawn[next(iter(self.withdrawn))]

    def _advance_clock(self, now_ms: int) -> int:
        """Advances elapsed time, counting a clock jump or suspend as at most one second."""
        self._awake_ms += min(max(0, now_ms - self._clock_ms), CLOCK_STEP_MS_MAX)
        self._clock_ms = now_ms
        return self._awake_ms

    def _update_name_claims(self, row: NodeRow, revision: int) -> None:
        """Updates the process names that a node has reserved. A node that is down reserves none."""
        names = {*(row.bound or ())} if row.is_up else set[str]()
        for name in [name for name, claim in self.name_claims.items() if claim.node == row.name]:
            if name not in names:
                del self.name_claims[name]
        for name in names - self.name_claims.keys():
            self.name_claims[name] = NameClaim(row.name, revision)
