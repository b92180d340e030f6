"""Tests that a matching, unexpired claim is paid once and that rejections change no state.

The cases cover replays, single-byte corruption and validly signed claims with altered fields.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any

import cbor2
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from maxwell.errors import ProofError
from maxwell.proofs.signed_claims import (
    CLAIM_BYTES_MAX,
    Claim,
    Order,
    Payments,
    SignedClaim,
    commit_tensor,
    nullifier,
    process_id,
    sign_meter,
)
from maxwell.proofs.verification_tiers import Tier
from support.proofs.sample_claims import (
    BUYER_NONCE,
    MODEL,
    NODE,
    ORDER,
    PROCESS,
    X,
    claim,
    public,
    statement,
)

OTHER = Ed25519PrivateKey.from_private_bytes(b"o" * 32)


def assert_rejected(
    signed: SignedClaim, code: str, *, order: Order = ORDER, epoch: int = 5
) -> ProofError:
    payments = Payments()
    with pytest.raises(ProofError) as caught:
        payments.accept(signed, order, epoch=epoch)
    assert caught.value.code == code
    assert len(payments) == 0
    return caught.value


def test_a_good_claim_is_paid_once() -> None:
    payments = Payments()
    signed = SignedClaim.sign(claim(), PROCESS)
    again = SignedClaim.decode(signed.encode())
    assert payments.accept(again, ORDER, epoch=5) == claim()
    with pytest.raises(ProofError, match="inference already paid") as caught:
        payments.accept(signed, ORDER, epoch=5)
    assert caught.value.code == "MX1714"
    assert len(payments) == 1


def test_another_run_of_the_same_input_is_not_paid_again() -> None:
    """Changing the slice, meter readings or price does not change the nullifier."""
    payments = Payments()
    payments.accept(SignedClaim.sign(claim(), PROCESS), ORDER, epoch=5)
    rerun = claim(statement(slice_id=18, fuel=5), price_ppm=1, output_commitment=b"z" * 32)
    with pytest.raises(ProofError) as caught:
        payments.accept(SignedClaim.sign(rerun, PROCESS), ORDER, epoch=5)
    assert caught.value.code == "MX1714"


def test_a_claim_expires_with_the_earlier_of_claim_and_order() -> None:
    signed = SignedClaim.sign(claim(), PROCESS)
    assert Payments().accept(signed, ORDER, epoch=8)
    assert_rejected(signed, "MX1713", epoch=9)
    soon = SignedClaim.sign(claim(expires_epoch=5), PROCESS)
    assert Payments().accept(soon, ORDER, epoch=5)
    assert_rejected(soon, "MX1713", epoch=6)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("cluster_id", b"x" * 32),
        ("buyer_nonce", b"x" * 32),
        ("model_digest", b"x" * 32),
        ("input_commitment", b"x" * 32),
        ("batch", 1),
        ("payee", b"x" * 32),
        ("tier", "T1"),
        ("price_ppm", 1_200_001),
    ],
)
def test_mismatched_claim_is_rejected(field: str, value: Any) -> None:
    """The signature is valid, but the claim does not match the order."""
    assert_rejected(SignedClaim.sign(claim(**{field: value}), PROCESS), "MX1712")


def test_another_process_cannot_claim() -> None:
    """Another process can use neither its own meter statement nor a copied one."""
    mine = statement(process_id=process_id(public(OTHER)))
    own = claim(mine, process_key=public(OTHER))
    assert "process" in assert_rejected(SignedClaim.sign(own, OTHER), "MX1712").message
    stolen = claim(process_key=public(OTHER))
    assert "another process" in assert_rejected(SignedClaim.sign(stolen, OTHER), "MX1712").message


def test_nonce_must_match_order() -> None:
    other_nonce = claim(statement(nonce=b"x" * 32))
    assert "nonce" in assert_rejected(SignedClaim.sign(other_nonce, PROCESS), "MX1712").message


def test_meter_statement_cannot_be_forged() -> None:
    """A process cannot inflate its energy reading or substitute another node's key."""
    data, _ = sign_meter(statement(energy_hi_uj=10**9), NODE)
    forged = claim(meter=None)
    forged = replace(forged, meter=data)
    assert (
        "node's signature" in assert_rejected(SignedClaim.sign(forged, PROCESS), "MX1711").message
    )
    data, signature = sign_meter(statement(), OTHER)
    hired = replace(claim(), node_key=public(OTHER), meter=data, meter_signature=signature)
    assert "node" in assert_rejected(SignedClaim.sign(hired, PROCESS), "MX1712").message


def test_a_statement_cannot_be_used_as_a_claim() -> None:
    """Domain separation keeps a meter statement's signature from being valid for a claim."""
    data, signature = sign_meter(statement(), NODE)
    assert_rejected(SignedClaim(claim=data, signature=signature), "MX1711")


def test_a_claim_signed_by_another_key_is_rejected() -> None:
    signed = SignedClaim.sign(claim(), PROCESS)
    forged = OTHER.sign(b"maxwell claim v1\0" + signed.claim)
    assert_rejected(replace(signed, signature=forged), "MX1711")
    with pytest.raises(ProofError, match="does not match the claim's process key"):
        SignedClaim.sign(claim(), OTHER)


@pytest.mark.parametrize("tier", [Tier.SUCCINCT, Tier.ZERO_KNOWLEDGE])
def test_proof_tiers_require_valid_proof(tier: Tier) -> None:
    order = replace(ORDER, tier=tier)
    signed = SignedClaim.sign(claim(tier=tier.value), PROCESS)
    assert_rejected(signed, "MX1706", order=order)
    seen: list[Claim] = []
    payments = Payments()

    def false(made: Claim) -> None:
        seen.append(made)
        raise ProofError("false", code="MX1706")

    with pytest.raises(ProofError, match="false"):
        payments.accept(signed, order, epoch=5, verify=false)
    assert len(payments) == 0
    payments.accept(signed, order, epoch=5, verify=seen.append)
    assert [made.digest() for made in seen] == [claim(tier=tier.value).digest()] * 2


def test_every_changed_byte_of_a_signed_claim_is_rejected() -> None:
    data = SignedClaim.sign(claim(), PROCESS).encode()
    assert len(data) < CLAIM_BYTES_MAX
    for position in range(len(data)):
        damaged = bytearray(data)
        damaged[position] ^= 1 << (position % 8)
        with pytest.raises(ProofError) as caught:
            Payments().accept(SignedClaim.decode(bytes(damaged)), ORDER, epoch=5)
        assert caught.value.code in {"MX1711", "MX1712"}


def test_every_field_is_in_the_digest() -> None:
    baseline = claim()
    digests = {baseline.digest()}
    for item in fields(Claim):
        value = getattr(baseline, item.name)
        changed = value + 1 if isinstance(value, int) else value[:-1] + (
            b"\xff" if isinstance(value, bytes) else "2"
        )  # fmt: skip
        digests.add(replace(baseline, **{item.name: changed}).digest())
    assert len(digests) == len(fields(Claim)) + 1


def other_order(data: bytes) -> bytes:
    return cbor2.dumps(dict(reversed(list(cbor2.loads(data).items()))))


MALFORMED: dict[str, Callable[[bytes], bytes]] = {
    "keys in another order": other_order,
    "trailing bytes": lambda data: data + b"\0",
    "an unknown field": lambda data: cbor2.dumps(cbor2.loads(data) | {"x": 1}, canonical=True),
    "a missing field": lambda data: cbor2.dumps(
        {k: v for k, v in cbor2.loads(data).items() if k != "batch"}, canonical=True
    ),
    "a float": lambda data: cbor2.dumps(cbor2.loads(data) | {"batch": 2.0}, canonical=True),
    "a truth": lambda data: cbor2.dumps(cbor2.loads(data) | {"version": True}, canonical=True),
    "a negative number": lambda data: cbor2.dumps(
        cbor2.loads(data) | {"price_ppm": -1}, canonical=True
    ),
    "a huge number": lambda data: cbor2.dumps(
        cbor2.loads(data) | {"price_ppm": 2**64}, canonical=True
    ),
    "a short key": lambda data: cbor2.dumps(
        cbor2.loads(data) | {"node_key": b"n" * 31}, canonical=True
    ),
    "another version": lambda data: cbor2.dumps(cbor2.loads(data) | {"version": 2}, canonical=True),
    "an unknown tier": lambda data: cbor2.dumps(cbor2.loads(data) | {"tier": "T9"}, canonical=True),
    "no batch": lambda data: cbor2.dumps(cbor2.loads(data) | {"batch": 0}, canonical=True),
    "not a map": lambda data: cbor2.dumps([1, 2]),
    "nothing": lambda data: b"",
    "too long": lambda data: data + bytes(CLAIM_BYTES_MAX),
    "an indefinite map": lambda data: b"\xbf" + data[1:] + b"\xff",
}


@pytest.mark.parametrize("case", MALFORMED)
def test_malformed_claims_are_rejected_even_when_signed(case: str) -> None:
    data = MALFORMED[case](claim().encode())
    assert data != claim().encode()
    signature = PROCESS.sign(b"maxwell claim v1\0" + data)
    assert_rejected(SignedClaim(claim=data, signature=signature), "MX1711")


@settings(
    deadline=None,
    max_examples=150,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow],
)
@given(st.binary(max_size=200))
def test_arbitrary_bytes_raise_proof_error(data: bytes) -> None:
    with pytest.raises(ProofError):
        SignedClaim.decode(data)


def test_commitments_hide_and_bind() -> None:
    """The commitment is deterministic and depends on the name, shape, nonce and every element."""
    seen = {commit_tensor(b"in", X, BUYER_NONCE)}
    assert commit_tensor(b"in", X.copy(), BUYER_NONCE) in seen
    seen.add(commit_tensor(b"out", X, BUYER_NONCE))
    seen.add(commit_tensor(b"in", X.reshape(6, 2), BUYER_NONCE))
    seen.add(commit_tensor(b"in", X, b"x" * 32))
    for cell in range(X.size):
        changed = X.copy()
        changed.flat[cell] += 1
        seen.add(commit_tensor(b"in", changed, BUYER_NONCE))
    assert len(seen) == 4 + X.size


def test_nullifier_depends_on_every_input() -> None:
    parts = [MODEL, ORDER.input_commitment, BUYER_NONCE]
    seen = {nullifier(*parts)}
    for index in range(3):
        changed = [*parts]
        changed[index] = b"y" * 32
        seen.add(nullifier(*changed))
    assert len(seen) == 4


def test_payments_are_bounded() -> None:
    payments = Payments(count_max=1)
    payments.accept(SignedClaim.sign(claim(), PROCESS), ORDER, epoch=5)
    nonce = b"q" * 32
    commitment = commit_tensor(b"in", X, nonce)
    second = claim(buyer_nonce=nonce, input_commitment=commitment)
    order = replace(ORDER, buyer_nonce=nonce, input_commitment=commitment)
    with pytest.raises(ProofError, match="payment record is full"):
        payments.accept(SignedClaim.sign(second, PROCESS), order, epoch=5)
