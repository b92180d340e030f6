"""Gossip signatures: Ed25519 on real networks and a fast keyed hash in simulations.

A node ID is the 64-bit BLAKE2b hash of its public key, which prevents impersonation. The
simulator's hash takes about 1 µs and detects corruption, but anyone with the shared simulation key
can forge it. `benches/heat_cost.py` measures Ed25519 separately.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from enum import IntEnum
from typing import Final, Protocol

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

KEYS_MAX: Final = 4_096
"""Maximum number of cached 32-byte public keys, independent of cluster size."""


class Verdict(IntEnum):
    """The result of verifying a signature."""

    BAD = 0
    GOOD = 1
    UNKNOWN = 2
    """The public key is unknown and should be requested from the sender."""


class Signer(Protocol):
    """Signs messages with one node's identity."""

    @property
    def node(self) -> int:
        """The 64-bit node ID."""
        ...

    def sign(self, body: bytes) -> bytes:
        """Returns the 64-byte signature of `body`."""
        ...


class Verifier(Protocol):
    """Checks the signatures of all nodes."""

    def verify(self, node: int, body: bytes, signature: bytes) -> Verdict:
        """Checks whether `node` signed `body`."""
        ...


def derive_node_id(public_key: bytes) -> int:
    """Derives a node ID from a 32-byte public key."""
    return int.from_bytes(hashlib.blake2b(public_key, digest_size=8).digest(), "little")


class Ed25519Signer:
    """Signs with an Ed25519 key (RFC 8032)."""

    __slots__ = ("_key", "node", "public_key")

    def __init__(self, seed: bytes) -> None:
        """Creates a signer from a 32-byte private key."""
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.public_key: bytes = self._key.public_key().public_bytes_raw()
        self.node = derive_node_id(self.public_key)

    def sign(self, body: bytes) -> bytes:
        """Returns the deterministic 64-byte signature of `body`."""
        return self._key.sign(body)


class KeyRing:
    """An LRU cache of up to `KEYS_MAX` peer public keys."""

    __slots__ = ("_keys",)

    def __init__(self) -> None:
        self._keys: OrderedDict[int, Ed25519PublicKey] = OrderedDict()

    def __len__(self) -> int:
        return len(self._keys)

    def __contains__(self, node: int) -> bool:
        return node in self._keys

    def add(self, public_key: bytes) -> int:
        """Caches a public key and returns its node ID."""
        key = Ed25519PublicKey.from_public_bytes(public_key)
        node = derive_node_id(public_key)
        self._keys[node] = key
        self._keys.move_to_end(node)
        if len(self._keys) > KEYS_MAX:
            self._keys.popitem(last=False)
        return node

    def public_key(self, node: int) -> bytes | None:
        key = self._keys.get(node)
        return None if key is None else key.public_bytes_raw()

    def verify(self, node: int, body: bytes, signature: bytes) -> Verdict:
        key = self._keys.get(node)
        if key is None:
            return Verdict.UNKNOWN
        self._keys.move_to_end(node)
        try:
            key.verify(signature, body)
        except InvalidSignature:
            return Verdict.BAD
        return Verdict.GOOD


class StandInKeys:
    """A fast keyed hash (about 1 µs) that replaces signatures in simulations.

    Args:
        secret: the shared key, which can sign for any node.
    """

    __slots__ = ("_checked", "_secret")

    CHECKED_MAX: Final = 65_536

    def __init__(self, secret: bytes) -> None:
        self._secret = secret[:64]
        # Cache successful checks, because many simulated nodes verify the same entry.
        self._checked: dict[bytes, bytes] = {}

    def sign_as(self, node: int, body: bytes) -> bytes:
        """Signs `body` on behalf of any node."""
        del node  # The body already contains the node ID.
        return hashlib.blake2b(body, key=self._secret, digest_size=64).digest()

    def verify(self, node: int, body: bytes, signature: bytes) -> Verdict:
        if self._checked.get(signature) == body:
            return Verdict.GOOD
        if self.sign_as(node, body) != signature:
            return Verdict.BAD
        if len(self._checked) >= self.CHECKED_MAX:
            self._checked.clear()
        self._checked[signature] = body
        return Verdict.GOOD


class StandInSigner:
    """A simulated node's signer, backed by `StandInKeys`."""

    __slots__ = ("_keys", "node")

    def __init__(self, keys: StandInKeys, node: int) -> None:
        self._keys = keys
        self.node = node

    def sign(self, body: bytes) -> bytes:
        """Returns the 64-byte keyed hash of `body`."""
        return self._keys.sign_as(self.node, body)
