"""Collects the node's status for the console."""

from __future__ import annotations

import hashlib
import ssl
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.client.sync import SyncNode
from maxwell.cluster import node_api_models
from maxwell.errors import MaxwellError
from maxwell.node.http.certificate import CERTIFICATE_FILE, FILE_BYTES_MAX
from maxwell.node_image.runtime.layout import Failure, HostStatus, Problem, Settings, read_record
from maxwell.node_image.runtime.network import network_ports
from maxwell.node_image.runtime.storage import FULL_HINT, Storage, read_storage
from maxwell.records.api.auth_token import TOKEN_FILE, TOKEN_PATTERN
from maxwell.records.api.models import Node
from maxwell.records.api.node_address import Address
from maxwell.records.api.state_dir import SOCKET_FILE
from maxwell.util.host_addresses import host_addresses
from maxwell.util.user_file_io import read_file

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.node_image.runtime.layout import Layout

JOIN_GRACE_POLLS: Final = 2
"""Polls without cluster membership that count as joining rather than as an error."""

State = Literal["starting", "ready", "not responding", "failed"]


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of the node."""

    state: State
    storage: Storage
    addresses: tuple[str, ...] = ()
    ports: tuple[str, ...] = ()
    """The network ports, only if the operator needs them to correct the configuration."""
    host: HostStatus | None = None
    settings: Settings | None = None
    """None until boot setup has accepted the configuration."""
    node: Node | None = None
    """None unless the daemon responds."""
    fingerprint: str = ""
    token: str = ""
    """The API token, only if the operator has chosen to show it."""
    is_joined: bool = False
    problems: tuple[Problem, ...] = ()


def address_conflicts(static: Sequence[str], assigned: Sequence[str]) -> list[Problem]:
    """Returns a warning for each static address that several ports have."""
    hosts = [address.strip("[]") for address in assigned]
    return [
        Problem("warning", f"several ports have the address {each}", "set interface in [network]")
        for each in static
        if hosts.count(each.partition("/")[0]) > 1
    ]


class StatusPoller:
    """Polls the daemon and the files that the other services write."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._client = SyncNode(Address(socket=str(layout.state / SOCKET_FILE)))
        self._was_ready = False
        self._resolved_failure_ns: int | None = None
        """The modification time of a failure record to ignore, as the daemon has answered since."""
        self._unjoined_polls = 0

    def poll(self) -> Status:
        """A daemon that does not answer is `starting`, or `not responding` if it once has."""
        layout = self._layout
        settings = read_record(layout.settings, Settings)
        node = None if settings is None else self._ask_node()
        failure = read_record(layout.setup_failure, Failure) or self._daemon_failure(node)
        storage = read_storage(layout.state_partition)
        problems = list(failure.problems if failure else ())
        if storage.level == "full" and layout.state_partition.is_mount():
            problems.append(Problem("MX2222", "the state partition is full", FULL_HINT))
        is_joined = False
        if settings is not None and node is not None:
            problems += self._scheduler_problems(node)
            is_joined = bool(settings.cluster) and self._is_joined()
            problems += self._cluster_problems(settings, is_joined=is_joined)
        host, addresses = read_record(layout.host_status, HostStatus), host_addresses()
        conflicts = address_conflicts(host.addresses, addresses) if host else []
        problems += [*conflicts, *(host.problems if host else ())]
        problems += settings.warnings if settings else ()
        self._was_ready |= node is not None
        waiting: State = "not responding" if self._was_ready else "starting"
        return Status(
            state="failed" if failure else "ready" if node else waiting,
            storage=storage,
            addresses=tuple(dict.fromkeys(addresses)),
            ports=tuple(network_ports()) if conflicts or not addresses else (),
            host=host,
            settings=settings,
            node=node,
            fingerprint=self._fingerprint(),
            token=self._token() if node and settings and settings.show_token else "",
            is_joined=is_joined,
            problems=tuple(problems),
        )

    def _ask_node(self) -> Node | None:
        # The daemon closes idle connections, so use a new one for each poll.
        with suppress(MaxwellError), self._client:
            return self._client.info()
        return None

    def _is_joined(self) -> bool:
        with suppress(MaxwellError), self._client:
            nodes = self._client.ask(node_api_models.nodes())
            return any(node.is_here and node.has_lease for node in nodes)
        return False

    def _daemon_failure(self, node: Node | None) -> Failure | None:
        """Returns the daemon's last failure, unless the daemon has responded since."""
        try:
            written_ns = self._layout.daemon_failure.stat().st_mtime_ns
        except OSError:
            return None
        if node is not None:
            self._resolved_failure_ns = written_ns
        if written_ns == self._resolved_failure_ns:
            return None
        return read_record(self._layout.daemon_failure, Failure)

    def _scheduler_problems(self, node: Node) -> list[Problem]:
        failure = read_record(self._layout.scheduler_failure, Failure)
        if failure is None or node.scheduler == "kernel":
            return []
        hint = "the freezer enforces the power cap instead until the next boot"
        return [Problem(each.code, each.message, hint) for each in failure.problems]

    def _cluster_problems(self, settings: Settings, *, is_joined: bool) -> list[Problem]:
        self._unjoined_polls = 0 if is_joined or not settings.cluster else self._unjoined_polls + 1
        if self._unjoined_polls <= JOIN_GRACE_POLLS:
            return []
        message = f"not connected to the cluster at {settings.cluster}; retrying"
        hint = "see the log for the cause; check the network, and join and name in maxwell.toml"
        return [Problem("MX2223", message, hint)]

    def _fingerprint(self) -> str:
        with suppress(OSError, ValueError):
            text = read_file(self._layout.state / CERTIFICATE_FILE, FILE_BYTES_MAX).decode()
            return hashlib.sha256(ssl.PEM_cert_to_DER_cert(text)).hexdigest()
        return ""

    def _token(self) -> str:
        with suppress(OSError, ValueError):
            token = read_file(self._layout.state / TOKEN_FILE, 1_024).decode().strip()
            return token if TOKEN_PATTERN.fullmatch(token) else ""
        return ""
