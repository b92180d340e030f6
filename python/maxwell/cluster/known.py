"""What a node knows: the rows of its cluster as they were heard, and what runs here for jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, NamedTuple

if TYPE_CHECKING:
    from maxwell.cluster.actions import Amendment
    from maxwell.cluster.rows import JobRow, NodeRow
    from maxwell.records.job_usage import JobUsage

LEAP_MS: Final = 1_000
"""A node looks at its clock twice as often."""
WITHDRAWN_MAX: Final = 1_000
"""So many ids are known of jobs that must not run; the oldest is forgotten first."""


class Guest:
    """What runs on this node for a job.

    Args:
        job: the job's id.
        fence: of its life.
        epoch: of the node, under which it begins; 0 when an earlier life of this part has begun it.
    """

    def __init__(self, job: str, fence: int, epoch: int) -> None:
        self.id: Final = job
        self.fence: Final = fence
        self.state: Literal["starting", "running", "refused", "ended"] = "starting"
        self.pid = 0
        self.ending = ""
        self.usage: JobUsage | None = None
        """The job's usage when this attempt ended; None if unknown."""
        self.is_lost = False
        """Whether it ended with its node or its core, and not by itself."""
        self.is_final = False
        """Whether it was refused for good, or somebody ended it."""
        self.epoch = epoch
        """Without a lease of this one it stands still."""
        self.is_stopping = False
        self.seen_ms: int | None = None
        """Since when it runs, as this part knows."""
        self.target = ""
        """The node to which it moves."""

    def is_for(self, row: JobRow) -> bool:
        """Returns whether it is what a row speaks of."""
        return (self.id, self.fence) == (row.id, row.fence)


class Bound(NamedTuple):
    """A living process that is no job."""

    node: str
    revision: int
    """Of the node's row that named it first."""


class Seen(NamedTuple):
    """Which revision of a row was heard last, and when."""

    revision: int
    at_ms: int


_ORDER: Final = ("waiting", "reserved", "running", "ended")


def is_later(one: JobRow, other: JobRow | None) -> bool:
    """Returns whether a row of a job was written after another one."""
    if other is None or one.id != other.id:
        return other is None or one.made_at > other.made_at
    return (one.fence, _ORDER.index(one.state)) > (other.fence, _ORDER.index(other.state))


class Known:
    """Rows and guests.

    Args:
        name: of this node.

    Attributes:
        nodes: rows of all nodes, by name.
        jobs: rows of all jobs, by name.
        guests: what runs here, by the job's name.
        withdrawn: ids of jobs that were refused, though their rows may still come.
        bound: living processes that are no jobs, by name, as far as their nodes say them.
    """

    def __init__(self, name: str) -> None:
        self.name: Final = name
        self.nodes: dict[str, NodeRow] = {}
        self.jobs: dict[str, JobRow] = {}
        self.guests: dict[str, Guest] = {}
        self.withdrawn: dict[str, None] = {}
        self.bound: dict[str, Bound] = {}
        self._node_seen: dict[str, Seen] = {}
        self._job_seen: dict[str, Seen] = {}
        self._failed: dict[str, Seen] = {}
        """Writes of jobs that came to nothing: the same is not tried again at once."""
        self._busy: set[tuple[str, str]] = set()
        self._look: set[str] = set()
        self._amendments: dict[str, list[Amendment]] = {}
        self._remembered: dict[str, JobRow] = {}
        """Jobs as they were before the engine forgot something."""
        self._clock_ms = 0
        self._steady_ms = 0
        """Time in which this node was awake, and could have heard the others."""

    def saw_job(self, name: str, row: JobRow | None, revision: int, now_ms: int) -> None:
        """Takes a job's row as it is kept; None when it was dropped."""
        seen = self._job_seen.get(name)
        if seen is not None and seen.revision >= revision:
            return
        self._job_seen[name] = Seen(revision, now_ms)
        remembered = self._remembered.get(name)
        if remembered is not None or self._concerns(name, row):
            self._look.add(name)
        if remembered is not None:
            if is_later(remembered, row):
                return  # it is written again
            del self._remembered[name]
        if row is None:
            self.jobs.pop(name, None)
        else:
            self.jobs[name] = row

    def _concerns(self, name: str, row: JobRow | None) -> bool:
        """Returns whether a row that was heard may want something done here at once.

        All jobs that have not ended are looked at once a second, and each whose write is under way
        when that is over.
        """
        if ("job", name) in self._busy:
            return False
        is_here = name in self.guests or name in self._amendments
        if row is None or is_here:
            return is_here
        return row.state == "waiting" or row.node == self.name or row.id in self.withdrawn

    @property
    def has_work(self) -> bool:
        """Whether `turn` is worth a call before its time."""
        return bool(self._look)

    def revision_of(self, name: str) -> int:
        """Returns the revision of a job's row as it is known here."""
        return self._job_seen[name].revision

    def amend(self, name: str, id: str, change: Amendment) -> None:  # noqa: A002
        """Changes a job's row, whoever else writes it meanwhile."""
        self._amendments.setdefault(name, []).append(
            lambda row: change(row) if row.id == id else row
        )
        self._look.add(name)

    def withdraw(self, id: str) -> None:  # noqa: A002
        """Has a job end that appears later: who submitted it was told that it does not run."""
        self.withdrawn[id] = None
        if len(self.withdrawn) > WITHDRAWN_MAX:
            del self.withdrawn[next(iter(self.withdrawn))]

    def _pass(self, now_ms: int) -> int:
        """Counts time that has passed; a leap of the clock, or a sleep, as a second at most."""
        self._steady_ms += min(max(0, now_ms - self._clock_ms), LEAP_MS)
        self._clock_ms = now_ms
        return self._steady_ms

    def _note_bound(self, row: NodeRow, revision: int) -> None:
        """Notes which names a node's own processes have; those of one that is gone are free."""
        names = {*(row.bound or ())} if row.is_up else set[str]()
        for name in [name for name, bound in self.bound.items() if bound.node == row.name]:
            if name not in names:
                del self.bound[name]
        for name in names - self.bound.keys():
            self.bound[name] = Bound(row.name, revision)
