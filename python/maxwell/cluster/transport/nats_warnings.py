"""Finds the NATS settings that keep a node out of its cluster or can lose acknowledged writes."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from nats.errors import Error as NatsError
from nats.js.api import DiscardPolicy, PersistMode, RetentionPolicy, StorageType
from nats.js.errors import APIError

from maxwell.cluster.transport import jetstream, work_queue
from maxwell.cluster.transport.connection import RECONNECT_FAILED
from maxwell.cluster.transport.storage_errors import out_of_storage_error
from maxwell.util.ip_classification import is_loopback

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from nats.js.api import ClusterInfo, StreamConfig

    from maxwell.cluster.transport.bundle import Bundle
    from maxwell.cluster.transport.connection import Client
    from maxwell.errors import MaxwellError

_TRIES_BEFORE_WARNING: Final = 4
_SILENCE_NS: Final = 3_000_000_000
_LAG_MAX: Final = 100
"""A healthy replica can be a few writes behind."""
_UNKNOWN_SYNC: Final = (
    "NATS does not show clients its `sync_interval`; unless it is `always`, a power failure can "
    "lose acknowledged writes"
)
_SINGLE_SERVER: Final = (
    f"NATS has a single server; run {jetstream.REPLICAS} to survive the loss of its machine"
)


class NatsWarnings:
    """Logs each problem with the servers at `url` once.

    Attributes:
        current: the problems that the latest check found, for `maxwell node ls`.
        outage: why the node cannot use NATS, if that is known.
    """

    def __init__(self, url: str, log: Callable[[str], None], bundle: Bundle | None = None) -> None:
        hosts = (urlsplit(server.strip()).hostname or "" for server in url.split(","))
        self._is_local = bool(bundle) or all(map(is_loopback, hosts))
        self._servers = bundle.manifest.servers if bundle and bundle.is_replicated else []
        self.outage = ""
        self._is_caught_up: dict[str, bool] = {}
        self._log = log
        self._is_joining = True
        self._logged: set[str] = set()
        self.current: list[str] = []

    def on_connect_error(self, error: MaxwellError) -> None:
        """Records why this node has not joined yet."""
        self.outage = error.message
        self._report([f"{error.message}; retrying (hint: {error.hint})"])

    def on_connection_event(self, text: str) -> None:
        if not text.startswith(RECONNECT_FAILED):
            self.outage = ""
        elif "CERTIFICATE" not in self.outage:  # That matters more than one stopped server.
            self.outage = text
        self._log(text)

    def on_open_error(self, error: Exception, tries: int) -> None:
        """Records why the stream is unavailable, unless an election may be the only reason."""
        if self._servers and not out_of_storage_error(error):
            names = ", ".join(f"{server.name} ({server.address(1)})" for server in self._servers)
            self.outage = (
                f"waiting for the NATS servers of {names} to reach each other; a new cluster needs "
                "`maxwell up` on all three, and an existing one on two"
            )
            if tries >= _TRIES_BEFORE_WARNING and isinstance(error, APIError):
                self.outage += f"; {jetstream.describe_failure(error)}"
        elif tries >= _TRIES_BEFORE_WARNING:
            self.outage = (
                f"failed to open the cluster's stream; {jetstream.describe_failure(error)}"
            )
        else:
            return
        self._report([self.outage])

    async def check(self, store: jetstream.ClusterStore, client: Client) -> None:
        """Upgrades and checks the streams. Raises `TimeoutError` or `NatsError` if it cannot."""
        js = client.jetstream(timeout=jetstream.REQUEST_TIMEOUT_S)
        if self._is_joining:
            self._is_joining, self.current, self.outage = False, [], ""
        warnings = await store.upgrade_stream()
        info = await js.stream_info(jetstream.STREAM)
        warnings += _lossy_settings(info.config)
        if not self._is_local:  # These may be intended, so they are only logged.
            self._log_once(_UNKNOWN_SYNC)
            if not jetstream.is_clustered(info):
                self._log_once(_SINGLE_SERVER)
        # Nodes restore the queue's messages, but they cannot use a queue whose server is down.
        with suppress(TimeoutError, NatsError):  # The queue and its permissions are optional.
            queue = (await js.stream_info(work_queue.STREAM)).config
            if queue.num_replicas < info.config.num_replicas:
                warnings.append(
                    "the job queue has fewer replicas than the cluster state; run `nats stream "
                    f"edit {work_queue.STREAM} --replicas {info.config.num_replicas}`"
                )
        if self._servers:
            queue = await js.stream_info(work_queue.STREAM)
            consumer = await js.consumer_info(work_queue.STREAM, work_queue.CONSUMER)
            if not all(map(jetstream.is_from_leader, (info, queue, consumer))):
                raise NatsError  # During an election, no server knows the replicas' state.
            groups = [info.cluster, queue.cluster, consumer.cluster]
            if None in groups:
                raise NatsError  # The servers are still creating the queue or its consumer.
            warnings += self._lagging(groups)
        self._report(warnings)

    def _lagging(self, groups: list[ClusterInfo]) -> Iterator[str]:
        """Names the servers that could not stand in for another in each of these Raft groups."""
        for name in (server.name for server in self._servers):
            # A server must first catch up fully, and may then lag. `active` is its silence in ns.
            lag_max = _LAG_MAX if self._is_caught_up.get(name) else 0
            healthy = sum(group.leader == name for group in groups) + sum(
                0 < (peer.active or 0) < _SILENCE_NS and (peer.current or (peer.lag or 0) < lag_max)
                for group in groups
                for peer in group.replicas or ()
                if peer.name == name != group.leader and not peer.offline
            )
            self._is_caught_up[name] = healthy == len(groups)
            if not self._is_caught_up[name]:
                yield f"the NATS server of {name} is down or catching up; do not stop another one"

    def _report(self, warnings: list[str]) -> None:
        self.current = warnings
        for warning in warnings:
            self._log_once(warning)

    def _log_once(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            self._log(text)


def _lossy_settings(config: StreamConfig) -> Iterator[str]:
    """Describes the faults of a stream that an administrator has created or edited."""
    has_size_limit = (config.max_msgs or 0) > 0 or (config.max_bytes or 0) > 0
    for is_set, setting, remedy in (
        (config.storage == StorageType.MEMORY, "memory storage", "recreate it with file storage"),
        (
            config.persist_mode == PersistMode.ASYNC,
            "`persist_mode: async`",
            "recreate it with the default mode",
        ),
        (
            config.retention != RetentionPolicy.LIMITS,
            "a `retention` other than `limits`",
            "recreate it with that policy",
        ),
        (bool(config.max_age), "a `max_age`", "remove that limit"),
        (
            has_size_limit and config.discard == DiscardPolicy.OLD,
            "a size limit with `discard: old`",
            "set `discard: new`",
        ),
    ):
        if is_set:
            yield (
                f"the NATS stream {config.name} has {setting}, which can lose acknowledged "
                f"writes; {remedy}"
            )
