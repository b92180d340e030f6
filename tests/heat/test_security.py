"""Tests gossip signatures, encryption, replay protection and equivocation proofs."""

from __future__ import annotations

from random import Random

import pytest

from maxwell.heat.counters import HeatCounters
from maxwell.heat.encryption import SEAL_BYTES, PacketCipher
from maxwell.heat.gossip import GossipView
from maxwell.heat.gossip_entry import AGE, ENTRY_BYTES
from maxwell.heat.peer_directory import PeerDirectory, pack_address, unpack_address
from maxwell.heat.signing import KEYS_MAX, Ed25519Signer, KeyRing, Verdict, derive_node_id
from maxwell.heat.wire import HEADER_BYTES
from support.heat.helpers import KEYS, entry_body, real_nodes, signed
from support.heat.memory_network import MemoryNetwork

KEY = bytes(range(32))


def plane(node: int = 99) -> GossipView:
    return GossipView(node, 0, (), KEYS, Random(1), HeatCounters())


def counters(p: GossipView) -> HeatCounters:
    return p._counters  # pyright: ignore[reportPrivateUsage]


def message(*entries: bytes, age: int = 0) -> bytes:
    return bytes(HEADER_BYTES) + b"".join(e + AGE.pack(age) for e in entries)


def test_ed25519_rejects_wrong_key_or_message() -> None:
    signer, other = Ed25519Signer(KEY), Ed25519Signer(bytes(32))
    keys = KeyRing()
    assert keys.verify(signer.node, b"x", signer.sign(b"x")) == Verdict.UNKNOWN
    assert keys.add(signer.public_key) == signer.node == derive_node_id(signer.public_key)
    assert keys.verify(signer.node, b"x", signer.sign(b"x")) == Verdict.GOOD
    assert keys.verify(signer.node, b"y", signer.sign(b"x")) == Verdict.BAD
    assert keys.verify(signer.node, b"x", other.sign(b"x")) == Verdict.BAD
    assert KEYS_MAX * 40 < 200_000


def test_replayed_packet_is_rejected() -> None:
    a, b = PacketCipher(KEY, 1, 1), PacketCipher(KEY, 2, 1)
    sealed = a.seal(b"hello")
    assert len(sealed) == 5 + SEAL_BYTES
    opened = b.open(sealed)
    assert opened is not None
    assert (opened.sender, opened.data) == (1, b"hello")
    assert b.open(sealed) is None
    assert b.refused_replay == 1


def test_replay_window_allows_reordering() -> None:
    a, b = PacketCipher(KEY, 1, 1), PacketCipher(KEY, 2, 1)
    sealed = [a.seal(bytes([i])) for i in range(100)]
    assert b.open(sealed[70]) is not None
    assert b.open(sealed[69]) is not None
    assert b.open(sealed[7]) is not None
    assert b.open(sealed[6]) is None  # Just outside the 64-packet window.
    assert b.open(sealed[99]) is not None
    assert b.open(sealed[30]) is None


def test_packet_from_earlier_boot_is_rejected() -> None:
    old, new, b = PacketCipher(KEY, 1, 1), PacketCipher(KEY, 1, 2), PacketCipher(KEY, 2, 1)
    before = old.seal(b"before")
    assert b.open(new.seal(b"now")) is not None
    assert b.open(before) is None


def test_forged_truncated_and_wrong_key_packets_are_rejected() -> None:
    a, b, stranger = PacketCipher(KEY, 1, 1), PacketCipher(KEY, 2, 1), PacketCipher(bytes(32), 1, 1)
    sealed = bytearray(a.seal(b"hello"))
    for at in range(len(sealed)):
        changed = bytearray(sealed)
        changed[at] ^= 1
        assert b.open(bytes(changed)) is None, at
    for size in range(len(sealed)):
        assert b.open(bytes(sealed[:size])) is None
    assert b.open(stranger.seal(b"hello")) is None
    assert b.open(bytes(sealed)) is not None, "rejected packets must not change state"


def test_a_forged_entry_is_counted_and_ignored() -> None:
    p = plane()
    wire = bytearray(signed(5))
    wire[30] ^= 1
    assert p.receive(0, message(bytes(wire)), 1) == 0
    assert counters(p).forged == 1
    assert p.receive(0, message(signed(5)), 1) == 1


def test_replay_is_rejected_after_eviction() -> None:
    p = plane()
    p.receive(0, message(signed(5, 10)), 1)
    assert p.receive(1, message(signed(5, 9)), 1) == 0
    p.expire(60_000)
    assert 5 not in p.table
    assert p.receive(60_000, message(signed(5, 9)), 1) == 0
    assert p.receive(60_000, message(signed(5, 11)), 1) == 1


def test_entries_age_by_the_receivers_clock() -> None:
    p = plane()
    now = 100_000
    assert p.receive(now, message(signed(5), age=1_200), 1) == 0
    assert counters(p).expired == 1
    assert p.receive(now, message(signed(6), age=300), 1) == 1
    assert p.receive(now, message(signed(7), age=10), 1) == 1
    ages: set[int] = set()
    for _, payload, _ in p.messages(now + 2_000, signed(99)):
        ages |= {
            AGE.unpack_from(payload, at + 118)[0] for at in range(0, len(payload), ENTRY_BYTES)
        }
    # Ages are 0 for the local entry, 3 s + 2 s and 0.1 s + 2 s, plus one unit per hop.
    assert ages == {0, 501, 211}


def test_equivocation_causes_ban_and_shareable_proof() -> None:
    p = plane()
    p.receive(0, message(signed(5, 3)), 1)
    p.receive(1, message(signed(5, 3, t_c=20.0)), 1)
    assert counters(p).equivocations == 1
    assert p.banned(5)
    assert p.receive(2, message(signed(5, 4)), 1) == 0
    other = plane(98)
    other.receive_proof(p.proofs[0])
    assert other.banned(5)


def test_invalid_proof_causes_no_ban() -> None:
    p = plane()
    first, second = signed(5, 3), bytearray(signed(5, 3, t_c=20.0))
    second[-1] ^= 1
    p.receive_proof(first + bytes(second))
    p.receive_proof(first + first)
    p.receive_proof(first + signed(6, 3))
    p.receive_proof(b"x")
    assert not p.banned(5)
    assert not p.banned(6)


def test_relay_cannot_modify_entry() -> None:
    # With real keys, a relay tampers with the temperature in another node's entry.
    nodes = real_nodes(3)
    network = MemoryNetwork(nodes)
    network.run_until(5_000)
    victim, relay, receiver = nodes
    known = relay.plane.table[victim.node]
    body = bytearray(known.wire)
    body[26] ^= 0x40
    body[16] += 1  # Increment the sequence number.
    before = receiver.counters.forged
    receiver.plane.receive(5_001, message(bytes(body)), 1)
    assert receiver.counters.forged == before + 1


@pytest.mark.parametrize("address", [("127.0.0.1", 7_411), ("::1", 1), ("10.1.2.3", 65_535)])
def test_addresses_survive_packing(address: tuple[str, int]) -> None:
    assert unpack_address(*pack_address(address)) == address


def test_peer_record_binds_node_id_to_key() -> None:
    keys = KeyRing()
    directory = PeerDirectory(keys)
    signer = Ed25519Signer(KEY)
    keys.add(signer.public_key)
    directory.set_address(signer.node, ("127.0.0.1", 5))
    record = directory.record(signer.node)
    assert record is not None
    other = PeerDirectory(KeyRing())
    assert other.add_records(record) == [signer.node]
    assert other.address(signer.node) == ("127.0.0.1", 5)
    assert other.add_records(record[:-1]) is None
    assert other.add_records(b"") is None


def test_entry_body_includes_sequence_number() -> None:
    assert entry_body() != entry_body(seq=2)
