"""The JetStream work queue from which nodes pull waiting jobs. A message holds a job's name."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
from nats.errors import Error as NatsError
from nats.js.api import ConsumerConfig, RetentionPolicy, StreamConfig
from nats.js.errors import APIError, NotFoundError

from maxwell.cluster.core.actions import Enqueue
from maxwell.cluster.transport import jetstream
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from maxwell.cluster.transport.connection import Client

STREAM: Final = "maxwell_queue"
SUBJECTS: Final = "maxwell.queue."
CONSUMER: Final = "nodes"
WAIT_S: Final = 8
"""How long a pull waits at the server. A pull that a failed server has lost is repeated then."""
ACK_WAIT_S: Final = 5
"""A message goes to another node if its node does not decide within this time."""
NODES_MAX: Final = 10_000
"""Bounds the waiting pulls and the undecided messages, of which each node has one."""
_TOO_MANY_PENDING: Final = 10121
_NO_MESSAGE: Final = ("404", "408")


class WorkQueue:
    """Publishes to the queue, and pulls from the consumer that all nodes share."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._js = client.jetstream(timeout=jetstream.REQUEST_TIMEOUT_S)
        self.failure = ""
        """Why `open` last returned False."""

    async def open(self) -> bool:
        """Creates the queue if it is missing. Returns False if only the queue is inaccessible.

        Raises:
            TimeoutError, NatsError: if JetStream is unavailable.
        """
        config = StreamConfig(
            name=STREAM, subjects=[f"{SUBJECTS}*"], retention=RetentionPolicy.WORK_QUEUE
        )
        consumer = ConsumerConfig(
            name=CONSUMER,
            durable_name=CONSUMER,
            ack_wait=ACK_WAIT_S,
            max_waiting=NODES_MAX,
            max_ack_pending=NODES_MAX,
        )
        for _ in range(3):  # Its leader may be elected later than the store's.
            replicas = (await self._js.stream_info(jetstream.STREAM)).config.num_replicas
            try:
                stored = await jetstream.create_stream(self._js, config, 16 << 20)
                try:
                    await self._js.consumer_info(STREAM, CONSUMER)
                except NotFoundError:
                    await self._js.add_consumer(STREAM, consumer)
                if (stored.num_replicas or 1) < replicas:
                    with suppress(TimeoutError, NatsError):  # The permission is optional.
                        await self._js.update_stream(stored, num_replicas=replicas)
            except (TimeoutError, NatsError) as error:
                self.failure = jetstream.describe_failure(error)
                if isinstance(error, APIError) and error.err_code == _TOO_MANY_PENDING:
                    consumer.max_ack_pending = None  # The server then applies its limit.
            else:
                return True
            await asyncio.sleep(1)
        return False

    async def publish(self, job: Enqueue) -> None:
        """Adds a message for one revision of a job's row, unless the queue still has it."""
        headers = {"Nats-Expected-Last-Subject-Sequence": "0"}  # Fails if the subject exists.
        if self._client.is_connected:
            with suppress(TimeoutError, NatsError):  # The reconciler repeats it.
                await self._js.publish(
                    f"{SUBJECTS}{job.revision}", job.name.encode(), headers=headers
                )

    async def pull(self, take: Callable[[Enqueue, int], Awaitable[bool]], *, waits: bool) -> bool:
        """Passes the next message and its delivery count to `take`; returns False if there is none.

        The message returns to the queue unless `take` returns True.

        Raises:
            TimeoutError, NatsError: if the queue is unavailable.
        """
        request = {"batch": 1, **({"expires": WAIT_S * NS_PER_S} if waits else {"no_wait": True})}
        inbox = self._client.new_inbox()
        subscription = await self._client.subscribe(inbox)
        try:
            subject = f"$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{CONSUMER}"
            await self._client.publish(subject, msgspec.json.encode(request), inbox)
            message: Any = await subscription.next_msg(timeout=WAIT_S * waits + 2)
        finally:
            await subscription.unsubscribe()
        if not message.reply:
            if message.headers and message.headers.get("Status") in _NO_MESSAGE:
                return False
            raise NatsError
        is_done = True
        with suppress(ValueError):  # An invalid message is dropped.
            job = Enqueue(message.data.decode(), int(message.subject.removeprefix(SUBJECTS)))
            is_done = await take(job, message.metadata.num_delivered)
        await (message.ack() if is_done else message.nak())
        return True
