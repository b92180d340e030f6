"""Connects to the NATS servers."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from nats.errors import Error as NatsError

from maxwell.cluster.transport.bundle import TLS_NAME, Bundle
from maxwell.cluster.transport.credentials import CREDS_VARIABLE, tls_context
from maxwell.cluster.transport.join_option_validation import redact_url
from maxwell.cluster.transport.nats_client import ReconnectingClient
from maxwell.cluster.transport.payload_limit import check_server_limit
from maxwell.errors import NodeError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping


PING_INTERVAL_S: Final = 2
MISSED_PINGS_MAX: Final = 2
"""Unanswered pings before failover. A crashed host does not close its connections."""
RECONNECT_TIMEOUT_S: Final = 2
"""Reconnect timeout per server.

Failover takes three 2 s ping intervals plus this timeout. That fits within the 16 s or more that
remain on the node's lease.
"""
RECONNECT_FAILED: Final = "failed to reconnect to NATS"
_OPTIONAL_SUBJECTS: Final = ("stream.update", "stream.msg.get", "maxwell_queue", "maxwell.queue.")
"""A node can take part without the permission to use these."""


class Message(Protocol):
    """A received NATS message."""

    data: bytes
    headers: dict[str, str] | None

    async def respond(self, data: bytes) -> None: ...


class Subscription(Protocol):
    """A subscription to a NATS subject."""

    async def next_msg(self, timeout: float | None) -> Message:  # noqa: ASYNC109 - NATS API
        ...

    async def unsubscribe(self) -> None: ...


class Client(Protocol):
    """The NATS client methods that Maxwell uses. The type hints of nats-py are incomplete."""

    @property
    def is_connected(self) -> bool: ...

    @property
    def max_payload(self) -> int:
        """The latest server's limit on a message with its headers, in bytes."""
        ...

    @property
    def stats(self) -> Mapping[str, int]:
        """Counters that the client updates in place, including `reconnects`."""
        ...

    def jetstream(self, *, timeout: float) -> Any:  # noqa: ANN401
        ...

    def new_inbox(self) -> str:
        """Returns a unique reply subject."""
        ...

    async def request(
        self,
        subject: str,
        payload: bytes,
        *,
        timeout: float,  # noqa: ASYNC109
        headers: dict[str, str] | None = None,
    ) -> Message: ...

    async def publish(self, subject: str, payload: bytes = b"", reply: str = "") -> None:
        """Sends a message without waiting for it to arrive."""
        ...

    async def subscribe(
        self, subject: str, *, cb: Callable[[Any], Awaitable[None]] | None = None
    ) -> Subscription: ...

    async def close(self) -> None: ...


async def connect(
    url: str,
    name: str,
    *,
    on_denied: Callable[[str], None] = lambda _: None,
    log: Callable[[str], None] = lambda _: None,
    bundle: Bundle | None = None,
) -> Client:
    """Connects to NATS, with automatic reconnection after the first success.

    Args:
        url: comma-separated server URLs. A `tls://` server needs a certificate trusted by the
            system or by SSL_CERT_FILE.
        name: the node name, used as the inbox prefix so that replies can be kept private.
        on_denied: called with the text of each permission violation.
        log: called with a message when the connection is lost, rejected or restored, and with
            the client's other errors.
        bundle: supplies the credentials and the authority, instead of the environment.

    Raises:
        NodeError: MX2030 if the connection fails, or the server's `max_payload` is too small.
    """
    last: list[Exception] = []
    logged: set[tuple[object, bool]] = set()

    async def note(error: Exception) -> None:
        """Records the latest error, and reports each kind once per connection."""
        last[:] = [error]
        kind = (str(error) if type(error) is NatsError else type(error), client.is_connected)
        if "permissions violation" in str(error).lower():
            if not any(subject in str(error).lower() for subject in _OPTIONAL_SUBJECTS):
                on_denied(str(error).removeprefix("nats: "))
        elif client.options["allow_reconnect"] and kind not in logged and not client.is_closed:
            logged.add(kind)
            reason = str(error).removeprefix("nats: ") or type(error).__name__
            if client.is_connected:
                log(f"error on the connection to NATS at {redact_url(url)}: {reason}")
            else:
                log(f"{RECONNECT_FAILED} at {redact_url(url)}: {reason}; retrying")

    async def on_reconnected() -> None:
        logged.clear()
        log(f"reconnected to NATS at {redact_url(url)}")

    servers = [server.strip() for server in url.split(",")]
    client = cast("Any", ReconnectingClient(url, bundle))
    # A connection to this machine's own server outlasts the loss of any other machine.
    prefers_last = bool(bundle and bundle.server)
    tls, is_usable = tls_context(url, bundle), False
    try:
        await client.connect(
            servers=servers[::-1] if prefers_last else servers,
            dont_randomize=prefers_last,
            tls_hostname=bundle and TLS_NAME,
            name=f"maxwell {name}",
            tls=tls,
            connect_timeout=5,
            reconnect_time_wait=0.5,
            # Otherwise the first connect would retry forever without reporting an error.
            allow_reconnect=False,
            max_reconnect_attempts=1,
            ping_interval=PING_INTERVAL_S,
            max_outstanding_pings=MISSED_PINGS_MAX,
            inbox_prefix=f"_INBOX.{name}".encode(),
            error_cb=note,
            reconnected_cb=on_reconnected,
        )
        await client.flush()  # An account's own payload limit arrives after the handshake.
        if not client.is_connected:
            # A slow server's first ping overtook its answer, or it has closed the connection. The
            # client reports neither, and would never send anything or reconnect.
            raise unreachable_error(url, "the server interrupted the handshake")
        check_server_limit(client.max_payload)
        is_usable = True
    except (TimeoutError, NatsError, OSError, ValueError) as error:
        reason = last[0] if last else error
        if "authorization" in f"{type(reason).__name__} {reason}".lower():
            raise NodeError(
                f"failed to authenticate with the NATS server at {redact_url(url)}",
                code="MX2030",
                hint="set the user and password with MAXWELL_JOIN=nats://USER:PASSWORD@HOST:PORT, "
                f"or set {CREDS_VARIABLE} to a credentials file",
            ) from error
        raise unreachable_error(url, str(reason) or type(reason).__name__) from error
    finally:
        if not is_usable:
            client.abort()  # The client leaks its socket after a rejected connection.
            with suppress(OSError):
                await client.close()
    client.options |= {
        "allow_reconnect": True,
        "max_reconnect_attempts": -1,
        "connect_timeout": RECONNECT_TIMEOUT_S,
    }
    return client


def unreachable_error(url: str, reason: str) -> NodeError:
    """Returns the error for an unreachable NATS server, with credentials removed."""
    return NodeError(
        f"failed to connect to the cluster at {redact_url(url)}: {reason}",
        code="MX2030",
        hint="check that the NATS server is running with JetStream enabled",
    )
