"""Sans-I/O datagram layer: encryption, key exchange, addressing and peer discovery.

A KEY packet lists nodes' keys and addresses. A node joins by sending its own to its seeds with
`flags=1`, which asks for a KEY in return. WHO asks for the keys of given nodes. The caller provides
the socket and the clock.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Final

from maxwell.heat.peer_directory import (
    KEY_REQUEST,
    RECORD,
    RECORDS_MAX,
    PeerDirectory,
    pack_address,
)
from maxwell.heat.wire import HEADER_BYTES, Kind, parse_header

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.heat.controller import HeatNode
    from maxwell.heat.encryption import PacketCipher
    from maxwell.heat.peer_directory import Address

HELLO_MS: Final = 1_000
HELLO_VIEW: Final = 3
"""A node keeps announcing itself to its seeds until it knows this many peers."""
KEY_REQUEST_INTERVAL_MS: Final = 500
SEEDS_MAX: Final = 16


class DatagramLink:
    """Connects a `HeatNode` to an encrypted datagram transport.

    Args:
        public_key: the node's 32-byte Ed25519 public key.
        seeds: addresses of initial peers.
        on_other: called with the kind, sender and bytes of each handover packet.
        rng: selects the peers to share with a joining node.

    Attributes:
        local_address: the local listen address.
        send: sends a datagram; None while no socket is open.
    """

    def __init__(
        self,
        node: HeatNode,
        public_key: bytes,
        seal: PacketCipher,
        directory: PeerDirectory,
        *,
        seeds: tuple[Address, ...] = (),
        on_other: Callable[[int, int, bytes], None] | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self.node = node
        self.directory = directory
        self.local_address: Address = ("0.0.0.0", 0)  # noqa: S104 - not bound yet
        self.send: Callable[[bytes, Address], None] | None = None
        self._public_key = public_key
        self._seal = seal
        self._seeds = seeds
        self._on_other = on_other
        self._rng = rng or random.Random(node.node)  # noqa: S311
        self._now_ms = 0
        self._key_request_ms = -KEY_REQUEST_INTERVAL_MS
        node.on_unknown = self._request_keys

    def receive(self, now_ms: int, data: bytes, address: Address) -> None:
        """Decrypts and dispatches a datagram."""
        self._now_ms = now_ms
        opened = self._seal.open(data)
        if opened is None:
            return
        header = parse_header(opened.data)
        # Accusations are relayed verbatim. Every other packet must come from its author.
        foreign = header is not None and header.sender != opened.sender
        if header is None or (foreign and header.kind != Kind.WITNESS):
            self.node.counters.malformed += 1
            return
        sender = opened.sender
        self.directory.set_address(sender, address)
        if header.kind == Kind.WHO:
            self._handle_key_request(sender, opened.data)
        elif header.kind == Kind.KEY:
            self._handle_records(sender, opened.data, header.flags)
        elif header.kind in (Kind.HANDOVER, Kind.TAKEN):
            if self._on_other is not None and self.node.verify_signed(header, opened.data):
                self._on_other(header.kind, sender, opened.data)
        else:
            self.node.on_packet(now_ms, opened.data)

    def post(self, packets: list[tuple[int, bytes]]) -> None:
        """Sends packets by node ID, counting and dropping those with no known address."""
        for to, data in packets:
            address = self.directory.address(to)
            if address is not None:
                self._post(address, data)

    def _post(self, address: Address, data: bytes) -> None:
        if self.send is not None:
            self.send(self._seal.seal(data), address)

    # Peer discovery.

    def add_seeds(self, addresses: tuple[Address, ...]) -> None:
        """Adds seed addresses, keeping the latest `SEEDS_MAX`."""
        new_seeds = [address for address in addresses if address not in self._seeds]
        self._seeds = (*self._seeds, *new_seeds)[-SEEDS_MAX:]

    def hello(self) -> None:
        """Announces this node to its seeds if it has few peers. Call every `HELLO_MS`."""
        if self.send is None or len(self.node.plane.table) >= HELLO_VIEW:
            return
        data = self.node.packet(Kind.KEY, self._own_record(), 1, flags=1)
        for address in self._seeds:
            self._post(address, data)

    def _own_record(self) -> bytes:
        packed, port = pack_address(self.local_address)
        return RECORD.pack(self._public_key, packed, port)

    def _handle_records(self, sender: int, data: bytes, wants_reply: int) -> None:
        """Stores peers' keys and addresses. If asked, replies with its own and some others."""
        nodes = self.directory.add_records(data[HEADER_BYTES:])
        if nodes is None:
            self.node.counters.malformed += 1
            return
        self.node.gossip.add_seeds(nodes)
        address = self.directory.address(sender)
        if wants_reply == 1 and address is not None:
            records = [self._own_record()]
            known = [n for n in self.directory.known() if n not in (sender, self.node.node)]
            for other in self._rng.sample(known, min(RECORDS_MAX - 1, len(known))):
                record = self.directory.record(other)
                if record is not None:
                    records.append(record)
            self._post(address, self.node.packet(Kind.KEY, b"".join(records), len(records)))

    def _request_keys(self, sender: int, nodes: list[int]) -> None:
        """Requests the public keys of `nodes` from the peer that relayed their thermal reports."""
        address = self.directory.address(sender)
        if address is None or self._now_ms - self._key_request_ms < KEY_REQUEST_INTERVAL_MS:
            return
        self._key_request_ms = self._now_ms
        payload = b"".join(KEY_REQUEST.pack(node) for node in nodes[:RECORDS_MAX])
        self._post(address, self.node.packet(Kind.WHO, payload, len(payload) // KEY_REQUEST.size))

    def _handle_key_request(self, sender: int, data: bytes) -> None:
        payload = data[HEADER_BYTES:]
        if (
            not payload
            or len(payload) % KEY_REQUEST.size
            or len(payload) > RECORDS_MAX * KEY_REQUEST.size
        ):
            self.node.counters.malformed += 1
            return
        records: list[bytes] = []
        for at in range(0, len(payload), KEY_REQUEST.size):
            (wanted,) = KEY_REQUEST.unpack_from(payload, at)
            record = self._own_record() if wanted == self.node.node else None
            record = record or self.directory.record(wanted)
            if record is not None:
                records.append(record)
        address = self.directory.address(sender)
        if records and address is not None:
            self._post(address, self.node.packet(Kind.KEY, b"".join(records), len(records)))
