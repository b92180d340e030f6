"""Stores cluster state in NATS JetStream, with compare-and-set writes and a watch.

JetStream can lose acknowledged writes, as when it is restored from a backup. Such a *rollback*
shows as a lower revision of the stream (`_check_revision`) or of a key (`_is_lost`). `listen` then
reports it, so that the node writes its newer rows back, and loads all rows again.

A row's *revision* is its position in the one stream that has all keys. `listen` scans every row
once, and then watches some keys. `_restart_watch` makes it check the stream and subscribe again.
"""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
from collections import deque
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec
from nats.errors import Error as NatsError
from nats.js.api import ConsumerConfig, DiscardPolicy, StreamConfig, StreamInfo
from nats.js.errors import APIError, BadRequestError, KeyNotFoundError, NotFoundError

from maxwell.cluster.core import row_versions
from maxwell.cluster.core.job_cache import is_newer
from maxwell.cluster.core.state_schema import ROW_BYTES_MAX, JobRow, NodeRow
from maxwell.cluster.transport.payload_limit import fit_row
from maxwell.cluster.transport.storage_errors import out_of_storage_error
from maxwell.errors import NodeError
from maxwell.units import NS_PER_S
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence

    from maxwell.cluster.core.actions import Announce, WriteJob, WriteNode
    from maxwell.cluster.transport.connection import Client
    from maxwell.util.clock import Clock

BUCKET: Final = "maxwell"
STREAM: Final = f"KV_{BUCKET}"
SUBJECTS: Final = f"$KV.{BUCKET}."
KEY: Final = "heat.key"  # Holds the secret of thermal gossip, which all nodes share.
KEY_BYTES: Final = 32
REQUEST_TIMEOUT_S: Final = 5.0
REPLICAS: Final = 3
DELETE_MARKER_TTL_S: Final = 300
"""The server removes a deleted job's marker after this long. Every scan reads the markers."""
ALL_KEYS: Final = ("member.*", "node.*", "job.*")
"""Announcements, node rows and job rows."""
_CONSUMER_TTL_S: Final = 30.0
"""The server deletes a consumer that is inactive for this long."""
STALL_CHECK_S: Final = 4.0
"""Interval between checks that the subscription to store updates has not stalled."""
_WRONG_REVISION: Final = (10071, 10164)
"""Revision conflict codes. Clustered servers return the second during a concurrent write."""
_NO_REPLICAS: Final = (10074, 10005)
"""Error codes for a standalone server, and for too few servers being available now."""
_JOB_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,128}")
_NEEDS_SIZE: Final = 10113
_TOO_LARGE: Final = 10054
_log = logging.getLogger(__name__)


def key_of(kind: str, name: str) -> str:
    """Returns the store key of a node or job, escaping dots, which NATS treats as separators."""
    return f"{kind}.{name.replace('.', '=')}"


class ClusterStore:
    """Writes, reads and watches node and job rows in JetStream.

    Args:
        on_node: called with each node row and its revision.
        on_job: called with each job's name, row (None if deleted) and revision.
        on_rollback: called when JetStream has lost acknowledged writes.
        on_synced: called after the initial sync, and whenever the watch restarts.
        clock: dates the heartbeats.
        on_expired: called with a job's name and last known revision once its key no longer exists.
        on_announcement: called like `on_node`, with each announced row.
        on_found: called like `on_job`, with each row that a scan finds.
        watched_keys: returns the patterns of the keys to watch; see `update_watch`.

    Attributes:
        last_revision: the latest revision received; rows arrive in revision order.
        is_synced: whether the initial sync has completed.
    """

    def __init__(
        self,
        client: Client,
        on_node: Callable[[NodeRow, int], None],
        on_job: Callable[[str, JobRow | None, int], None],
        on_rollback: Callable[[], None] = lambda: None,
        on_synced: Callable[[], None] = lambda: None,
        *,
        clock: Clock = SYSTEM_CLOCK,
        on_expired: Callable[[str, int], None] = lambda _name, _revision: None,
        on_announcement: Callable[[NodeRow, int], None] | None = None,
        on_found: Callable[[str, JobRow | None, int], None] | None = None,
        watched_keys: Callable[[], Sequence[str]] = lambda: ALL_KEYS,
    ) -> None:
        self._on_announcement, self._on_found = on_announcement or on_node, on_found or on_job
        self._watched_keys = watched_keys
        self._watching: Sequence[str] = ()
        self._restart_watch = asyncio.Event()
        self._has_watch_caught_up = False
        self._needs_load = True
        self._has_lost_writes = False
        self._heartbeats: deque[tuple[float, int]] = deque(maxlen=64)
        """When recent heartbeats were sent, and their revisions."""
        self._last_job_writes: dict[int, tuple[JobRow, int]] = {}
        """The last job row written on each connection that is yet to be checked, by its number."""
        self._reads_leader = False  # Whether reads avoid the replicas, which can lag behind.
        self._on_expired = on_expired
        self._allows_ttl = False
        self._client, self._clock = client, clock
        self._js = client.jetstream(timeout=REQUEST_TIMEOUT_S)
        self._on_node, self._on_job, self._on_rollback = on_node, on_job, on_rollback
        self._immutable: dict[str, bytes] = {}  # Values to write again after a rollback.
        self._on_synced = on_synced
        self._message_count = 0
        self.last_revision = 0
        self.is_synced = False
        self._is_closed = False

    async def open(self) -> None:
        await create_stream(self._js, _stream())

    async def upgrade_stream(self) -> list[str]:
        """Enables message TTLs and replication if missing; returns a warning for each failure."""
        info = await self._js.stream_info(STREAM)
        warnings: list[str] = []
        self._allows_ttl = bool(info.config.allow_msg_ttl) or await self._set(
            "allow_msg_ttl", value=True
        )
        if not self._allows_ttl:
            warnings.append(
                "deleted jobs accumulate in NATS; with NATS 2.11 or later, run "
                f"`nats stream edit {STREAM} --allow-msg-ttl`"
            )
        if info.config.num_replicas > 1 and not self._reads_leader:
            # A replica can lag behind. The permissions of this node may not allow the request.
            with suppress(TimeoutError, NatsError):
                with suppress(NotFoundError):
                    await self._js.get_last_msg(STREAM, f"{SUBJECTS}{KEY}")
                self._reads_leader = True
        if (
            is_clustered(info)
            and info.config.num_replicas < REPLICAS
            and not await self._set("num_replicas", value=REPLICAS)
        ):
            count = "one replica" if info.config.num_replicas == 1 else "two replicas"
            warnings.append(
                f"the cluster state has only {count}; once {REPLICAS} NATS servers are up, run "
                f"`nats stream edit {STREAM} --replicas {REPLICAS}`"
            )
        return warnings

    async def _set(self, setting: str, *, value: int) -> bool:
        """Changes one stream setting and returns whether the server applied it."""
        try:
            config = (await self._js.stream_info(STREAM)).config.evolve(**{setting: value})
            return getattr((await self._js.update_stream(config)).config, setting) == value
        except TimeoutError, NatsError:
            return False

    async def shared_key(self) -> bytes:
        return await self.get_or_create(KEY, secrets.token_bytes(KEY_BYTES))

    async def get_or_create(self, key: str, default: bytes) -> bytes:
        """Returns the value of an immutable key, which is set to `default` if it is missing."""
        while True:
            try:
                bucket = await self._js.key_value(BUCKET)
                value = self._immutable[key] = bytes((await bucket.get(key)).value)
            except KeyNotFoundError:
                headers = {"Nats-Expected-Last-Subject-Sequence": "0"}
                try:
                    await self._js.publish(f"{SUBJECTS}{key}", default, headers=headers)
                except TimeoutError, NatsError:  # A peer may have created it first.
                    await asyncio.sleep(0.2)
            except TimeoutError, NatsError:
                await asyncio.sleep(1)
            else:
                return value

    async def write(self, action: WriteNode | WriteJob) -> int | None:
        """Writes a row and returns its revision, or None on conflict or timeout.

        Raises:
            NodeError: MX2034 if JetStream is full or the row is too large for the stream, MX1006
                if it is too large for the server.
        """
        kind = "node" if isinstance(action.row, NodeRow) else "job"
        headers = {"Nats-Expected-Last-Subject-Sequence": str(action.last)}
        subject = f"{SUBJECTS}{key_of(kind, action.row.name)}"
        if not self._client.is_connected:
            return None  # The client would buffer the write and send it when it is stale.
        data = row_versions.encode_row(fit_row(action.row, self._client))
        sent_s, connection = self._clock.boot_ns() / NS_PER_S, self._client.stats["reconnects"]
        try:
            revision: int = (await self._js.publish(subject, data, headers=headers)).seq
        except BadRequestError as error:
            if error.err_code == _TOO_LARGE:
                raise NodeError(
                    f"the record of {kind} {action.row.name!r} exceeds the cluster's size limit",
                    code="MX2034",
                    hint="use shorter arguments and a smaller environment",
                ) from error
            if error.err_code not in _WRONG_REVISION:
                raise
            stored = str(error.description).rpartition("sequence: ")[2]
            if stored.isdigit() and self._is_lost(kind, int(stored), action.last):
                self.on_lost_writes()
            elif kind == "node":
                self._on_node_conflict()
            elif stored == "0":  # The key does not exist.
                with suppress(TimeoutError, NatsError):
                    # A rollback also removes keys, but those rows must be restored.
                    seen = self.last_revision
                    if (await self._js.stream_info(STREAM)).state.last_seq >= seen:
                        self._on_expired(action.row.name, action.last)
            return None
        except (TimeoutError, NatsError) as error:
            if full := out_of_storage_error(error):
                raise full from error
            return None  # The outcome is unknown until the row is read.
        if isinstance(action.row, NodeRow):
            self._heartbeats.append((sent_s, revision))
        else:
            self._last_job_writes[connection] = action.row, revision
        return revision

    def _on_node_conflict(self) -> None:
        """Restarts the watch, which a server loses when it restarts.

        A new watch first gets to deliver the row that ends the conflicts. On a slow server, each
        repeated heartbeat would otherwise cancel it.
        """
        if self._has_watch_caught_up:
            self._restart_watch.set()

    def on_lost_writes(self) -> None:
        """Makes `listen` report a rollback and load all rows again."""
        self._has_lost_writes = True
        self._restart_watch.set()

    def _is_lost(self, kind: str, stored: int, expected: int) -> bool:
        """Returns whether a key's revision shows that the store has lost a write to it."""
        if stored or kind == "node":  # A revision of 0 means that the key does not exist.
            return stored < expected
        # A job's key also disappears when its delete marker expires, but not this soon: a recent
        # heartbeat with a lower revision shows that the write was recent too.
        since_s = self._clock.boot_ns() / NS_PER_S - DELETE_MARKER_TTL_S
        return any(at_s > since_s and revision < expected for at_s, revision in self._heartbeats)

    async def _check_last_job_writes(self) -> None:
        """Detects that a server has come back without this node's last write to a job.

        No conflict may ever show that loss: the restored state may have the latest heartbeat, and a
        finished job's row is never written again.
        """
        for connection in sorted(self._last_job_writes.keys() - {self._client.stats["reconnects"]}):
            written, revision = self._last_job_writes[connection]
            if (found := await self.read_job(written.name)) is None:
                return
            self._last_job_writes.pop(connection, None)
            row, stored = found
            if self._is_lost("job", stored, revision) or (row and is_newer(written, row)):
                self.on_lost_writes()

    async def announce(self, action: Announce) -> None:
        """Publishes a node's row and its revision under a key that every node watches.

        Raises:
            NodeError: see `fit_row`.
        """
        row = fit_row(action.row, self._client)
        data = row_versions.encode_with_revision(row, action.revision)
        if self._client.is_connected:
            with suppress(TimeoutError, NatsError):  # The reconciler repeats it.
                await self._js.publish(f"{SUBJECTS}{key_of('member', action.row.name)}", data)

    async def delete_job(self, name: str, last: int) -> int | None:
        """Deletes a job if its revision is still `last`, and returns the marker's revision."""
        headers = {"KV-Operation": "DEL", "Nats-Expected-Last-Subject-Sequence": str(last)}
        if self._allows_ttl:
            headers["Nats-TTL"] = str(DELETE_MARKER_TTL_S)
        with suppress(NatsError, TimeoutError):  # The next cleanup retries.
            subject = f"{SUBJECTS}{key_of('job', name)}"
            return (await self._js.publish(subject, b"", headers=headers)).seq
        return None

    async def read_job(self, name: str) -> tuple[JobRow | None, int] | None:
        """Returns a job's row and revision, which is 0 without a key; None if the read fails."""
        if not _JOB_NAME.fullmatch(name):
            return None, 0  # Other text could be a wildcard, or break the NATS protocol.
        if not self._client.is_connected:
            return None
        try:
            subject = f"{SUBJECTS}{key_of('job', name)}"
            stored = await self._js.get_last_msg(STREAM, subject, direct=not self._reads_leader)
            return row_versions.decode_job(stored.data) if stored.data else None, stored.seq
        except NotFoundError:
            return None, 0
        except TimeoutError, NatsError, msgspec.DecodeError, row_versions.UnsupportedSchemaError:
            return None

    async def scan(self, kind: Literal["node", "job"]) -> None:
        """Reads all rows of one kind. Raises `TimeoutError` or `NatsError` if it cannot."""
        done, received = asyncio.Event(), 0

        async def on_message(message: Any) -> None:  # noqa: ANN401 - untyped NATS message
            nonlocal received
            self._apply_update(message, self._on_found)
            received = message.metadata.sequence.consumer
            if not message.metadata.num_pending:
                done.set()

        async with self._subscription([f"{kind}.*"], on_message) as subscription:
            while not done.is_set():  # The last pending row may expire, or there may be none.
                info = await subscription.consumer_info()
                if not info.num_pending and received >= info.delivered.consumer_seq:
                    return
                with suppress(TimeoutError):
                    await asyncio.wait_for(done.wait(), 1)

    @asynccontextmanager
    async def _subscription(
        self, keys: Sequence[str], on_message: Callable[[Any], Awaitable[None]]
    ) -> AsyncGenerator[Any]:
        """Delivers the current values of some keys, and then their changes."""
        subjects = [SUBJECTS + key for key in keys]
        subscription = await self._js.subscribe(
            subjects[0],
            stream=STREAM,
            cb=on_message,
            config=ConsumerConfig(filter_subjects=subjects if len(keys) > 1 else None),
            ordered_consumer=True,
            inactive_threshold=_CONSUMER_TTL_S,
        )
        try:
            yield subscription
        finally:
            await subscription.unsubscribe()

    def update_watch(self) -> None:
        """Restarts the watch if the keys to watch have changed."""
        if self._watching != self._watched_keys():
            self._restart_watch.set()

    def close(self) -> None:
        """Tells `listen` to exit, because the NATS client can swallow a cancellation."""
        self._is_closed = True

    async def listen(self) -> None:
        """Loads all rows, then watches for changes until `close` is called."""
        while not self._is_closed:
            try:
                await self.open()
                await self._check_revision()
                if self._needs_load:
                    await self.scan("node")
                    await self.scan("job")
                    self._needs_load, self.is_synced = False, True
                self._on_synced()
                self._restart_watch.clear()
                self._has_watch_caught_up = False
                self._watching = self._watched_keys()
                async with self._subscription(self._watching, self._on_message):
                    await self._monitor_watch()
            except TimeoutError, NatsError:
                await asyncio.sleep(1)

    async def _on_message(self, message: Any) -> None:  # noqa: ANN401 - untyped NATS message
        self._message_count += 1
        metadata = message.metadata
        self.last_revision = max(self.last_revision, metadata.sequence.stream)
        if not metadata.num_pending:
            self._has_watch_caught_up = True
        self._apply_update(message, self._on_job)

    async def _monitor_watch(self) -> None:
        """Returns once the subscription to row updates has stalled, is outdated or is closed."""
        is_behind = False  # The watch has stalled if it is behind at two checks in a row.
        while not self._is_closed:
            await self._check_last_job_writes()
            messages = self._message_count
            with suppress(TimeoutError):
                async with asyncio.timeout(STALL_CHECK_S):
                    await self._restart_watch.wait()
                return
            if self._message_count > messages:
                is_behind = False
                continue
            # A consumer can disappear silently when its server fails.
            last = await self._check_revision()
            if last > self.last_revision and is_behind:
                return
            is_behind = last > self.last_revision

    async def _check_revision(self) -> int:
        """Returns the stream's latest revision, or forces a resync if it has rolled back."""
        seen = self.last_revision
        info = await self._js.stream_info(STREAM)
        last: int = info.state.last_seq
        if last < seen and not is_from_leader(info):
            raise NatsError  # A replica can lag behind, so `listen` asks again.
        if last < seen or self._has_lost_writes:
            self.last_revision, self._has_lost_writes, self._needs_load = 0, False, True
            self._last_job_writes.clear()
            self._on_rollback()
            for key, value in list(self._immutable.items()):
                await self.get_or_create(key, value)
            raise NatsError  # Makes `listen` reload all rows.
        return last

    def _apply_update(
        self,
        message: Any,  # noqa: ANN401 - untyped NATS message
        on_job: Callable[[str, JobRow | None, int], None],
    ) -> None:
        key, value = message.subject[len(SUBJECTS) :], message.data
        kind, _, name = key.partition(".")
        revision: int = message.metadata.sequence.stream
        try:
            if kind == "node" and value:
                self._on_node(row_versions.decode_node(value), revision)
            elif kind == "member" and value:
                announced, data = row_versions.split_revision(value)
                if announced < revision:  # A higher one was assigned before a rollback.
                    self._on_announcement(row_versions.decode_node(data), announced)
            elif kind == "job":
                row = row_versions.decode_job(value) if value else None
                on_job(name.replace("=", "."), row, revision)
        except (msgspec.DecodeError, row_versions.UnsupportedSchemaError) as error:
            # The revision is not passed on, so no compare-and-set can overwrite the row.
            _log.warning("ignoring invalid cluster record %s: %s", key, error)


async def create_stream(js: Any, config: StreamConfig, size_bytes: int = 256 << 20) -> StreamConfig:  # noqa: ANN401 - untyped context
    """Creates a stream if it is missing, with three replicas if enough servers exist.

    The stream is limited to `size_bytes` only if the NATS account requires a limit.
    """
    with suppress(NotFoundError):
        return (await js.stream_info(config.name)).config
    settings = {"num_replicas": REPLICAS}
    while True:
        try:
            return (await js.add_stream(config, **settings)).config
        except APIError as error:
            if error.err_code in _NO_REPLICAS and settings["num_replicas"] > 1:
                settings["num_replicas"] = 1
            elif error.err_code == _NEEDS_SIZE and "max_bytes" not in settings:
                settings["max_bytes"] = size_bytes
            else:
                raise


def describe_failure(error: Exception) -> str:
    """Returns the server's reason for a failed request. It does not answer a forbidden one."""
    if isinstance(error, APIError) and error.description:
        return f"NATS answered: {error.description}"
    return (
        "check that JetStream is enabled and that this node's NATS user has the permissions from "
        "`maxwell cluster permissions NAME`"
    )


def is_clustered(info: StreamInfo) -> bool:
    return info.cluster is not None and bool(info.cluster.name)


def is_from_leader(info: StreamInfo) -> bool:
    """Returns whether the leader answered. During an election, any replica can."""
    group = info.cluster
    if group is None or not group.replicas:
        return True
    # The server that answers lists only its peers as replicas.
    return bool(group.leader) and all(peer.name != group.leader for peer in group.replicas)


def _stream() -> StreamConfig:
    return StreamConfig(
        name=STREAM,
        subjects=[f"{SUBJECTS}>"],
        max_msgs_per_subject=1,
        discard=DiscardPolicy.NEW,
        allow_rollup_hdrs=True,
        allow_direct=True,
        allow_msg_ttl=True,
        deny_delete=True,
        max_msg_size=ROW_BYTES_MAX,
    )
