"""Tests that grant tokens enforce their limits and that tampering invalidates them.

Tokens are signed with a fixed key and then modified. Each rejection must state its reason.
"""

from __future__ import annotations

import base64
import os
import random
import re
import subprocess
import sys

import pytest
from biscuit_auth import Algorithm, Biscuit, BlockBuilder, PublicKey
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from maxwell.errors import ConfigError, GrantError
from maxwell.market.grants.datalog.decode import _Message
from maxwell.market.grants.token import (
    BLOCKS_MAX,
    GrantIssuer,
    Terms,
    narrow,
    read_grant,
    read_modules,
)
from support.market.grants.sample_tokens import (
    MINT,
    NOW_S,
    ROOT_TERMS,
    A,
    B,
    grant,
    split_token,
    use,
)


def test_token_reports_effective_limits() -> None:
    read = read_grant(grant(Terms(energy_uj=5, modules=(A, B)), Terms(expires_s=NOW_S + 10)))
    assert (read.mint, read.holder, read.energy_uj) == (MINT.name, "alice", 5)
    assert (read.expires_s, read.cost_microusd) == (NOW_S + 10, 2_000_000)
    assert len(set(read.accounts)) == 3
    assert all(account.startswith(read.accounts[0]) for account in read.accounts)


def test_attenuation_cannot_raise_limits() -> None:
    read = read_grant(
        grant(Terms(energy_uj=5, expires_s=NOW_S + 1, cost_microusd=1), ROOT_TERMS), MINT.name
    )
    assert (read.energy_uj, read.expires_s, read.cost_microusd) == (5, NOW_S + 1, 1)


def test_identical_attenuations_get_distinct_accounts() -> None:
    token = grant()
    parts = {read_grant(narrow(token, Terms(energy_uj=5))).accounts[-1] for _ in range(10)}
    assert len(parts) == 10


@pytest.mark.parametrize(
    ("terms", "module", "now_s", "why"),
    [
        ((), A, NOW_S + 1_001, "has expired"),
        ((Terms(expires_s=NOW_S + 1),), A, NOW_S + 2, "has expired"),
        ((Terms(modules=(B,)),), A, NOW_S, f"does not allow module {A}"),
        ((Terms(modules=(A,)), Terms(modules=(B,))), A, NOW_S, "does not allow module"),
        ((Terms(modules=(A,)),), None, NOW_S, "does not allow a command"),
    ],
)
def test_failed_condition_is_rejected(
    terms: tuple[Terms, ...], module: str, now_s: int, why: str
) -> None:
    token = grant(*terms)
    with pytest.raises(GrantError, match=re.escape(why)):
        use(token, module=module, now_s=now_s)


def test_satisfied_conditions_are_accepted() -> None:
    use(grant())
    use(grant(), module=None)
    use(grant(Terms(modules=(A, B)), Terms(modules=(B,))), module=B)


def test_fast_path_matches_biscuit_authorizer() -> None:
    """Appending an always-true check forces evaluation by the library; the verdicts must match."""
    rng = random.Random(5)

    def verdict(token: str, module: str | None) -> str:
        try:
            use(token, module=module, now_s=NOW_S + 5)
        except GrantError as error:
            return str(error)
        return "allowed"

    found: set[str] = set()
    for _ in range(40):
        terms = [
            Terms(
                energy_uj=rng.choice((None, 5)),
                expires_s=NOW_S + rng.choice((4, 5, 6, 7, 8)),
                modules=rng.choice(((), (), (A,), (B,), (A, B))),
            )
            for _ in range(rng.randrange(3))
        ]
        token, module = grant(*terms), rng.choice((A, B, None))
        block = BlockBuilder("check if true;")
        judged = Biscuit.from_base64(token, PublicKey(f"ed25519/{MINT.name}")).append(block)
        found.add(verdict(token, module))
        assert verdict(token, module) == verdict(judged.to_base64(), module)
    assert len(found) > 3


@pytest.mark.slow
def test_tokens_are_allowed_on_a_busy_machine() -> None:
    """CPU contention must not trigger Biscuit's default 1 ms wall-clock timeout."""
    token = narrow(grant(Terms(modules=(A,))), Terms(energy_uj=7))
    block = BlockBuilder('check if module($any), $any.starts_with("sha256:");')
    token = Biscuit.from_base64(token, PublicKey(f"ed25519/{MINT.name}")).append(block).to_base64()
    spin = [sys.executable, "-c", "while True: pass"]
    others = [subprocess.Popen(spin) for _ in range(4 * len(os.sched_getaffinity(0)))]
    try:
        for _ in range(500):
            use(token)
    finally:
        for other in others:
            other.kill()
            other.wait()


def test_foreign_and_forged_tokens_have_distinct_errors() -> None:
    other = GrantIssuer(bytes([1]) * 32)
    with pytest.raises(GrantError, match="issued by another node"):
        read_grant(other.sign("alice", ROOT_TERMS), MINT.name)
    # Forge a token that names our mint but is signed with a different key.
    other.name = MINT.name
    with pytest.raises(GrantError, match="modified or forged"):
        read_grant(other.sign("alice", ROOT_TERMS), MINT.name)


def test_mutated_token_is_rejected_or_equivalent() -> None:
    """A mutated token is either rejected or parses to the identical grant."""
    token = grant(Terms(energy_uj=5), Terms(energy_uj=4))
    data = base64.urlsafe_b64decode(token)
    rng = random.Random(17)
    changed = [data[:length] for length in range(0, len(data), 7)]
    for _ in range(300):
        at, bit = rng.randrange(len(data)), 1 << rng.randrange(8)
        changed.append(data[:at] + bytes([data[at] ^ bit]) + data[at + 1 :])
    changed += [data + data, data[::-1], data[100:] + data[:100]]
    refused = 0
    for one in changed:
        try:
            read = read_grant(base64.urlsafe_b64encode(one).decode(), MINT.name)
        except GrantError:
            refused += 1
        else:
            assert read == read_grant(token)
    assert refused > 0.98 * len(changed)


def test_non_canonical_signature_is_rejected() -> None:
    """Sub-grant IDs derive from signatures, so a malleable signature would reset their usage."""
    from biscuit_auth import UnverifiedBiscuit

    order = 2**252 + 27742317777372353535851937790883648493
    token = grant(Terms(energy_uj=5))
    data = base64.urlsafe_b64decode(token)
    for signature in map(bytes.fromhex, UnverifiedBiscuit.from_base64(token).revocation_ids):
        scalar = int.from_bytes(signature[32:], "little") + order
        other = signature[:32] + scalar.to_bytes(32, "little")
        assert data.count(signature) == 1
        with pytest.raises(GrantError):
            read_grant(base64.urlsafe_b64encode(data.replace(signature, other)).decode())


def test_removed_or_reordered_blocks_are_rejected() -> None:
    data = base64.urlsafe_b64decode(grant(*(Terms(energy_uj=n) for n in (5, 4, 3))))
    first, blocks, proof = split_token(data)
    assert len(blocks) == 3
    assert first + b"".join(blocks) + proof == data
    for some in ([], blocks[:2], blocks[1:], blocks[::-1], [*blocks, blocks[-1]]):
        token = base64.urlsafe_b64encode(first + b"".join(some) + proof).decode()
        with pytest.raises(GrantError):
            read_grant(token, MINT.name)


@pytest.mark.parametrize("text", ["", "x", "é" * 300, "A" * 9_000, "Zm9v" * 80])
def test_malformed_token_is_rejected(text: str) -> None:
    with pytest.raises(GrantError, match="invalid grant: "):
        read_grant(text)


def test_attenuation_depth_is_limited() -> None:
    token = grant(*(Terms(energy_uj=n) for n in range(1, BLOCKS_MAX)))
    use(token)
    with pytest.raises(GrantError, match="narrowed the maximum of 7 times"):
        narrow(token, Terms(energy_uj=1))
    with pytest.raises(ConfigError, match="requires at least one limit"):
        narrow(grant(), Terms())


def test_custom_checks_are_enforced_and_cost_limited() -> None:
    """Checks added with a Biscuit library are enforced, within an evaluation cost limit."""
    from biscuit_auth import Biscuit, BlockBuilder, PublicKey

    token = Biscuit.from_base64(grant(), PublicKey(f"ed25519/{MINT.name}"))
    use(token.append(BlockBuilder("check if time($t), $t > 2020-01-01T00:00:00Z")).to_base64())
    with pytest.raises(GrantError, match="condition failed: check if region"):
        use(token.append(BlockBuilder('check if region("eu")')).to_base64())
    digits = "".join(f"n({digit});" for digit in range(10))
    endless = f"{digits} m($a, $b, $c, $d) <- n($a), n($b), n($c), n($d); check if m(1, 2, 3, 4)"
    with pytest.raises(GrantError, match="too expensive"):
        use(token.append(BlockBuilder(endless)).to_base64())


def test_modules_are_named_by_digest() -> None:
    assert read_modules([A]) == (A,)
    with pytest.raises(ConfigError, match="invalid module digest"):
        read_modules(["agent.wasm"])
    with pytest.raises(ConfigError, match="maximum 16"):
        read_modules([A] * 17)


def test_token_with_an_ecdsa_key_is_rejected() -> None:
    """An ECDSA signature has two forms, and each would be a sub-grant with its own usage."""

    def field(number, value):
        size = [len(value)] if len(value) < 128 else [len(value) & 127 | 128, len(value) >> 7]
        return bytes([number << 3 | 2, *size]) + value

    root = grant()
    parent = _Message(base64.urlsafe_b64decode(root))
    signer = Ed25519PrivateKey.from_private_bytes(parent.child(4).single(1, bytes))
    child = _Message(base64.urlsafe_b64decode(narrow(root, Terms(energy_uj=5))))
    content = child.child(3).single(1, bytes)
    secret = ec.generate_private_key(ec.SECP256R1())
    point = secret.public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
    signature = signer.sign(content + (1).to_bytes(4, "little") + point)
    block = field(1, content) + field(2, b"\x08\x01" + field(2, point)) + field(3, signature)
    proof = field(1, secret.private_numbers().private_value.to_bytes(32))
    data = field(2, parent.single(2, bytes)) + field(3, block) + field(4, proof)
    token = base64.urlsafe_b64encode(data).decode()
    Biscuit.from_base64(token, PublicKey.from_bytes(bytes.fromhex(MINT.name), Algorithm.Ed25519))
    with pytest.raises(GrantError, match="invalid grant signature"):
        read_grant(token)
