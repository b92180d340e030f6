"""Authenticated packet encryption with a cluster key and a replay window.

Each sender derives its key with HKDF-SHA256 from the cluster key, node ID and boot count. The nonce
is a counter, so key and nonce pairs never repeat and no randomness is needed. The format adds 40
bytes: `key id u32 · sender u64 · boot u32 · counter u64 · ciphertext · tag 16`.

This layer only proves possession of the cluster key. Signatures inside the packet authenticate the
author of each thermal report.
"""

from __future__ import annotations

from collections import OrderedDict
from struct import Struct
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

PREFIX: Final = Struct("<IQIQ")
SEAL_BYTES: Final = PREFIX.size + 16
SENDERS_MAX: Final = 1_024
"""Maximum number of senders with a cached key and 64-bit replay window."""
WINDOW_BITS: Final = 64

assert SEAL_BYTES == 40, "the wire format requires 40 bytes of encryption overhead"


class DecryptedPacket(NamedTuple):
    """A decrypted and authenticated packet."""

    sender: int
    data: bytes


class _SenderState:
    __slots__ = ("boot", "cipher", "highest", "seen")

    def __init__(self, boot: int, cipher: ChaCha20Poly1305) -> None:
        self.boot = boot
        self.cipher = cipher
        self.highest = -1  # The highest packet counter received.
        self.seen = 0  # Bit n is set if the counter `highest - n` was received.

    def fresh(self, counter: int) -> bool:
        """Whether a packet counter is unseen and not too old for the replay window."""
        if counter > self.highest:
            return True
        behind = self.highest - counter
        return behind < WINDOW_BITS and not self.seen >> behind & 1

    def mark(self, counter: int) -> None:
        if counter > self.highest:
            shift = counter - self.highest
            self.seen = (self.seen << shift | 1) & (1 << WINDOW_BITS) - 1 if shift < 64 else 1
            self.highest = counter
        else:
            self.seen |= 1 << (self.highest - counter)


class PacketCipher:
    """Encrypts one node's outgoing packets and decrypts its incoming packets.

    Args:
        cluster_key: 32-byte secret shared by all nodes.
        boot: increasing boot counter, which prevents replay across restarts.
        key_id: identifies the cluster key, to allow rotation.
    """

    def __init__(self, cluster_key: bytes, node: int, boot: int, *, key_id: int = 1) -> None:
        assert len(cluster_key) == 32, "the cluster key must be 32 bytes"
        self._cluster_key = cluster_key
        self._node = node
        self._boot = boot
        self._key_id = key_id
        self._counter = 0
        self._own = self._cipher(node, boot)
        self._senders: OrderedDict[int, _SenderState] = OrderedDict()
        self.refused_replay = 0
        self.refused_forged = 0
        self.refused_key = 0

    def _cipher(self, node: int, boot: int) -> ChaCha20Poly1305:
        info = b"maxwell-heat-1" + node.to_bytes(8, "little") + boot.to_bytes(4, "little")
        key = HKDF(algorithm=SHA256(), length=32, salt=None, info=info).derive(self._cluster_key)
        return ChaCha20Poly1305(key)

    def seal(self, data: bytes) -> bytes:
        """Encrypts and authenticates a packet."""
        prefix = PREFIX.pack(self._key_id, self._node, self._boot, self._counter)
        nonce = self._counter.to_bytes(12, "little")
        self._counter += 1
        return prefix + self._own.encrypt(nonce, data, prefix)

    def open(self, sealed: bytes) -> DecryptedPacket | None:
        """Decrypts a packet, or returns None if it is forged, replayed or has the wrong key ID.

        Each rejection increments a counter.
        """
        if len(sealed) < SEAL_BYTES:
            self.refused_forged += 1
            return None
        key_id, node, boot, counter = PREFIX.unpack_from(sealed)
        if key_id != self._key_id:
            self.refused_key += 1
            return None
        sender = self._senders.get(node)
        if sender is not None and boot < sender.boot:
            self.refused_replay += 1
            return None
        if sender is None or boot > sender.boot:
            sender = _SenderState(boot, self._cipher(node, boot))
        elif not sender.fresh(counter):
            self.refused_replay += 1
            return None
        try:
            data = sender.cipher.decrypt(
                counter.to_bytes(12, "little"), sealed[PREFIX.size :], sealed[: PREFIX.size]
            )
        except InvalidTag:
            self.refused_forged += 1
            return None
        sender.mark(counter)
        self._senders[node] = sender
        self._senders.move_to_end(node)
        if len(self._senders) > SENDERS_MAX:
            self._senders.popitem(last=False)
        return DecryptedPacket(node, data)
