"""The part of `Member` that the services in this package may use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.cluster.core.reconciler import Reconciler
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.env_encryption import EnvEncryption
    from maxwell.cluster.jobs.file_transfer import JobFiles
    from maxwell.cluster.jobs.kept_results import KeptResults
    from maxwell.cluster.jobs.local import LocalJobs
    from maxwell.cluster.jobs.remote_billing import RemoteBilling
    from maxwell.cluster.jobs.rewards import ClusterRewards
    from maxwell.cluster.jobs.row_sync import RowSync
    from maxwell.cluster.jobs.vms.local_vms import LocalVms
    from maxwell.cluster.jobs.workdir_transfer import JobDirectories
    from maxwell.cluster.transport.relay import Relay
    from maxwell.util.clock import Clock


class HeldLedgers(Protocol):
    """Knows whose accounts this node may draw on."""

    def holds(self, home: str) -> bool: ...

    @property
    def has_yielded(self) -> bool: ...

    async def flush(self) -> bool: ...


class MemberContext(Protocol):
    """Gives access to cluster state and the other job services. Implemented by `Member`."""

    @property
    def name(self) -> str: ...

    @property
    def clock(self) -> Clock: ...

    @property
    def reconciler(self) -> Reconciler: ...

    @property
    def rows(self) -> RowSync: ...

    @property
    def relay(self) -> Relay: ...

    @property
    def is_connected(self) -> bool: ...

    @property
    def jobs(self) -> dict[str, JobRow]: ...

    @property
    def job_listeners(self) -> list[Callable[[str], None]]: ...

    @property
    def env(self) -> EnvEncryption: ...

    @property
    def ledger(self) -> HeldLedgers: ...

    @property
    def files(self) -> JobFiles: ...

    @property
    def results(self) -> KeptResults: ...

    @property
    def directories(self) -> JobDirectories: ...

    @property
    def billing(self) -> RemoteBilling: ...

    @property
    def rewards(self) -> ClusterRewards: ...

    @property
    def local_jobs(self) -> LocalJobs: ...

    @property
    def vms(self) -> LocalVms: ...

    async def check_health(self) -> None: ...

    def has_jobs_of(self, home: str) -> bool: ...

    def now_ms(self) -> int: ...
