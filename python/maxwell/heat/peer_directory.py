"""A bounded cache of peers' public keys and addresses.

A record is `public key 32 · address 16 (IPv6, or IPv4 mapped) · port u16` = 50 bytes. The node ID
is derived from the key, so a record cannot bind an ID to the wrong key. Addresses are unsigned: a
holder of the cluster key can misroute packets, causing packet loss.
"""

from __future__ import annotations

from collections import OrderedDict
from ipaddress import IPv4Address, IPv6Address, ip_address
from struct import Struct
from typing import Final

from maxwell.heat.signing import KEYS_MAX, KeyRing, derive_node_id

RECORD: Final = Struct("<32s16sH")
RECORD_BYTES: Final = 50
RECORDS_MAX: Final = 8
KEY_REQUEST: Final = Struct("<Q")

Address = tuple[str, int]


def pack_address(address: Address) -> tuple[bytes, int]:
    """Encodes an address as a 16-byte IPv6 address and a port."""
    host = ip_address(address[0])
    if isinstance(host, IPv4Address):
        return b"\0" * 10 + b"\xff\xff" + host.packed, address[1]
    return host.packed, address[1]


def unpack_address(packed: bytes, port: int) -> Address:
    """Decodes a 16-byte IPv6 or IPv4-mapped address and a port."""
    host = IPv6Address(packed)
    return str(host.ipv4_mapped or host), port


class PeerDirectory:
    """Maps node IDs to public keys and addresses.

    Args:
        keys: the key ring that is also used to verify signatures.
    """

    def __init__(self, keys: KeyRing) -> None:
        self.keys = keys
        self._addresses: OrderedDict[int, Address] = OrderedDict()

    def address(self, node: int) -> Address | None:
        return self._addresses.get(node)

    def set_address(self, node: int, address: Address) -> None:
        """Records a node's source address."""
        self._addresses[node] = address
        self._addresses.move_to_end(node)
        if len(self._addresses) > KEYS_MAX:
            self._addresses.popitem(last=False)

    def record(self, node: int) -> bytes | None:
        """Encodes a node's key and address, or returns None if either is unknown."""
        key, address = self.keys.public_key(node), self._addresses.get(node)
        if key is None or address is None:
            return None
        packed, port = pack_address(address)
        return RECORD.pack(key, packed, port)

    def add_records(self, payload: bytes) -> list[int] | None:
        """Stores received records and returns their node IDs, or None if malformed."""
        if not payload or len(payload) % RECORD_BYTES or len(payload) > RECORDS_MAX * RECORD_BYTES:
            return None
        nodes: list[int] = []
        for at in range(0, len(payload), RECORD_BYTES):
            key, packed, port = RECORD.unpack_from(payload, at)
            node = derive_node_id(key)
            if node not in self.keys:
                try:
                    self.keys.add(key)
                except ValueError:
                    return None
            if node not in self._addresses and port:
                self.set_address(node, unpack_address(packed, port))
            nodes.append(node)
        return nodes

    def known(self) -> list[int]:
        """Returns the nodes with a known address, most recently seen last."""
        return list(self._addresses)
