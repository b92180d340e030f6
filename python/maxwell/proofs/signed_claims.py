"""Signed claims that bind a model, input and output to a process and a nonce.

A claim is a canonical CBOR record (RFC 8949, section 4.2.1) signed with the process's Ed25519 key.
The claim embeds a statement that the node signs. The statement contains the meter readings and the
nonce issued before the run, because the process cannot be trusted to report either. The claim's
digest is the proof's context, so each proof is valid for only one claim.

The buyer validates a claim against its own copy of the `Order`. To prevent double payment, it
stores the nullifier H(model ‖ input ‖ buyer nonce) of each paid claim. See
docs/guides/proofs.md.

The input's commitment is salted with the buyer's nonce, so the prover cannot present one input as
two.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Final, cast

from maxwell.errors import ProofError
from maxwell.proofs import canonical_cbor
from maxwell.proofs.model import BATCH_MAX
from maxwell.proofs.optional_imports import import_optional
from maxwell.proofs.verification_tiers import Tier

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    import numpy as np
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from numpy.typing import NDArray

VERSION: Final = 1
SEMANTICS: Final = "maxwell-model/1"
TRANSFORMER_SEMANTICS: Final = "maxwell-model/2"
CLAIM_BYTES_MAX: Final = 2_048
"""Maximum encoded size accepted by the parser. A typical claim is about 800 bytes."""

NULLIFIERS_MAX: Final = 1_048_576
"""Maximum paid inferences that `Payments` records: 32 MiB of hashes, plus similar overhead."""

U64_MAX: Final = 2**64 - 1
_CLAIM_DOMAIN: Final = b"maxwell claim v1\0"
_METER_DOMAIN: Final = b"maxwell meter statement v1\0"
_PROCESS_DOMAIN: Final = b"maxwell process id v1\0"
_TENSOR_DOMAIN: Final = b"maxwell claim tensor v1\0"
_TOKENS_DOMAIN: Final = b"maxwell claim tokens v1\0"
_NULLIFIER_DOMAIN: Final = b"maxwell nullifier v1\0"


def _hash(domain: bytes, *parts: bytes) -> bytes:
    """Returns a domain-separated SHA-256. Fixed-length parts need no length prefixes."""
    return hashlib.sha256(domain + b"".join(parts)).digest()


def process_id(process_key: bytes) -> bytes:
    assert len(process_key) == 32
    return _hash(_PROCESS_DOMAIN, process_key)


def commit_tensor(name: bytes, ints: NDArray[np.int16], buyer_nonce: bytes) -> bytes:
    """Returns a commitment to an input or output tensor that the buyer can recompute.

    The buyer nonce is the salt. Third parties who lack the nonce cannot brute-force a small input,
    and the claimant cannot choose a different salt to be paid twice for one input.

    Args:
        name: `b"in"` or `b"out"`.
        ints: Quantised tensor with the batch axis first. The other axes are flattened.
        buyer_nonce: 32-byte salt.
    """
    assert name in (b"in", b"out")
    assert len(buyer_nonce) == 32
    shape = f"{len(ints)},{ints.size // max(1, len(ints))}".encode()
    head = _hash(_TENSOR_DOMAIN, name, b"\0", shape, b"\0")
    return _hash(_TENSOR_DOMAIN, head, buyer_nonce, ints.astype("<i2").tobytes())


def commit_tokens(name: bytes, data: bytes, buyer_nonce: bytes) -> bytes:
    """Like `commit_tensor`, for little-endian 32-bit tokens.

    The input (`b"in"`) is the token limit followed by the prompt. The output is the reply.
    """
    assert name in (b"in", b"out")
    assert len(buyer_nonce) == 32
    return _hash(_TOKENS_DOMAIN, name, b"\0", buyer_nonce, data)


def nullifier(model_digest: bytes, input_commitment: bytes, buyer_nonce: bytes) -> bytes:
    """Returns the hash that identifies an inference, used to prevent double payment."""
    assert len(model_digest) == len(input_commitment) == len(buyer_nonce) == 32
    return _hash(_NULLIFIER_DOMAIN, model_digest, input_commitment, buyer_nonce)


@dataclass(frozen=True, slots=True, kw_only=True)
class MeterStatement:
    """A node's signed record of a process's identity, nonce and usage in one CPU time slice."""

    process_id: bytes
    slice_id: int
    """ID of the auctioned slice that paid for the run."""
    epoch: int
    """Ledger epoch. This is a checkpoint number, never wall-clock time."""
    nonce: bytes
    """32 random bytes that the node issued before the run."""
    fuel: int
    energy_lo_uj: int
    energy_hi_uj: int
    """Upper bound of the energy model's uncertainty interval for the run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """A statement that a process performed an inference. The signature covers every field."""

    version: int
    cluster_id: bytes
    node_key: bytes
    process_key: bytes
    meter: bytes
    """A `MeterStatement` in canonical CBOR."""
    meter_signature: bytes
    """The node's signature over `meter`."""
    buyer_nonce: bytes
    model_digest: bytes
    semantics: str
    batch: int
    input_commitment: bytes
    output_commitment: bytes
    price_ppm: int
    payee: bytes
    """ID of the account to be paid."""
    tier: str
    expires_epoch: int
    """Last ledger epoch in which the claim may be paid."""

    @property
    def process_id(self) -> bytes:
        """ID of the process that makes the claim."""
        return process_id(self.process_key)

    @property
    def nullifier(self) -> bytes:
        """The hash recorded on payment so that the inference cannot be paid twice."""
        return nullifier(self.model_digest, self.input_commitment, self.buyer_nonce)

    def statement(self) -> MeterStatement:
        """Parses the node's usage record. `SignedClaim.check` verifies the record's signature."""
        return _decode(MeterStatement, self.meter)

    def encode(self) -> bytes:
        """Returns the canonical bytes."""
        return encode(self)

    def digest(self) -> bytes:
        """Returns the claim's hash. A proof is bound to the claim by using it as `context`."""
        return _hash(_CLAIM_DOMAIN, self.encode())


@dataclass(frozen=True, slots=True, kw_only=True)
class SignedClaim:
    """A claim with the signature of its process."""

    claim: bytes
    signature: bytes

    @classmethod
    def sign(cls, claim: Claim, key: Ed25519PrivateKey) -> SignedClaim:
        """Signs a claim with the process's key.

        Raises:
            ProofError: MX1711 if the key does not match the claim's `process_key`.
        """
        if key.public_key().public_bytes_raw() != claim.process_key:
            raise ProofError("signing key does not match the claim's process key", code="MX1711")
        data = claim.encode()
        return cls(claim=data, signature=key.sign(_CLAIM_DOMAIN + data))

    def encode(self) -> bytes:
        """Returns the canonical wire encoding."""
        return encode(self)

    @classmethod
    def decode(cls, data: bytes) -> SignedClaim:
        """Parses a signed claim from untrusted bytes.

        Raises:
            ProofError: MX1711 if the encoding is malformed or not canonical.
        """
        return _decode(SignedClaim, data)

    def check(self) -> Claim:
        """Verifies the encoding and both signatures, but not the inference itself.

        Raises:
            ProofError: MX1711 if the claim is malformed or a signature is invalid; MX1712 if the
                meter statement belongs to a different process.
        """
        claim = _decode(Claim, self.claim)
        if claim.version != VERSION or claim.semantics not in (SEMANTICS, TRANSFORMER_SEMANTICS):
            raise ProofError(
                f"unsupported claim version {claim.version} or model format {claim.semantics!r}",
                code="MX1711",
            )
        if claim.tier not in {tier.value for tier in Tier} or not 1 <= claim.batch <= BATCH_MAX:
            raise ProofError(
                f"invalid claim tier {claim.tier!r} or batch size {claim.batch}", code="MX1711"
            )
        _check_signature(claim.process_key, self.signature, _CLAIM_DOMAIN + self.claim, "process")
        _check_signature(claim.node_key, claim.meter_signature, _METER_DOMAIN + claim.meter, "node")
        statement = claim.statement()
        if statement.process_id != claim.process_id:
            raise ProofError("meter statement belongs to another process", code="MX1712")
        if statement.energy_lo_uj > statement.energy_hi_uj:
            raise ProofError(
                "invalid meter statement: the minimum energy exceeds the maximum", code="MX1711"
            )
        return claim


def sign_meter(statement: MeterStatement, node_key: Ed25519PrivateKey) -> tuple[bytes, bytes]:
    """Returns the encoded usage record and the node's signature over those bytes."""
    data = encode(statement)
    return data, node_key.sign(_METER_DOMAIN + data)


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """A buyer's request for an inference: the terms that a claim must match to be paid."""

    cluster_id: bytes
    node_key: bytes
    process_id: bytes
    nonce: bytes
    """Nonce issued by the node for this order."""
    buyer_nonce: bytes
    model_digest: bytes
    input_commitment: bytes
    batch: int
    tier: Tier
    price_ppm: int
    """Maximum price the buyer will pay."""
    payee: bytes
    expires_epoch: int
    """Last valid epoch, after which the escrow is refunded to the buyer."""


class Payments:
    """Approves claims that match their order, have not expired and are not yet paid.

    Args:
        count_max: Maximum number of nullifiers to store.
    """

    def __init__(self, *, count_max: int = NULLIFIERS_MAX) -> None:
        assert count_max > 0
        self._paid: set[bytes] = set()
        self._count_max = count_max

    def __len__(self) -> int:
        """Returns the number of paid inferences on record."""
        return len(self._paid)

    def accept(
        self,
        signed: SignedClaim,
        order: Order,
        *,
        epoch: int,
        verify: Callable[[Claim], None] | None = None,
    ) -> Claim:
        """Accepts a claim and records it to prevent double payment. Rejection changes no state.

        Args:
            signed: Untrusted claim.
            order: The payer's own copy of the order.
            epoch: Current ledger epoch.
            verify: Verifies the claim's proof and raises if it is invalid. Required for tiers that
                have a proof.

        Raises:
            ProofError: MX1711 if the claim is malformed or badly signed, MX1712 if it does not
                match the order, MX1713 if expired, MX1714 if already paid, or MX1706 if its proof
                is invalid.
        """
        claim = signed.check()
        check_order(claim, order)
        last = min(claim.expires_epoch, order.expires_epoch)
        if epoch > last:
            raise ProofError(
                f"claim expired after epoch {last} (the current epoch is {epoch})", code="MX1713"
            )
        if claim.nullifier in self._paid:
            raise ProofError(
                f"inference already paid: model {claim.model_digest.hex()[:16]}… with the same "
                "input and buyer nonce",
                code="MX1714",
            )
        if len(self._paid) >= self._count_max:
            raise ProofError(
                f"payment record is full ({len(self._paid):,} paid inferences)",
                code="MX1714",
                hint="start a new payment record for the next epoch",
            )
        if Tier(claim.tier).has_proof:
            if verify is None:
                raise ProofError(f"a claim at tier {claim.tier} requires a proof", code="MX1706")
            verify(claim)
        self._paid.add(claim.nullifier)
        return claim

    def forget(self, nullifier: bytes) -> None:
        """Removes the hash (nullifier) that prevents an inference from being paid twice.

        Call this only when no outstanding order could match that inference.
        """
        self._paid.discard(nullifier)


def check_order(claim: Claim, order: Order) -> None:
    """Checks that a claim matches the order and does not exceed its price.

    Raises:
        ProofError: MX1712 on any mismatch.
    """
    statement = claim.statement()
    comparisons: Mapping[str, tuple[object, object]] = {
        "cluster": (claim.cluster_id, order.cluster_id),
        "node": (claim.node_key, order.node_key),
        "process": (claim.process_id, order.process_id),
        "nonce": (statement.nonce, order.nonce),
        "buyer's nonce": (claim.buyer_nonce, order.buyer_nonce),
        "model": (claim.model_digest, order.model_digest),
        "input": (claim.input_commitment, order.input_commitment),
        "batch": (claim.batch, order.batch),
        "tier": (claim.tier, order.tier.value),
        "payee": (claim.payee, order.payee),
    }
    for what, (have, want) in comparisons.items():
        if have != want:
            raise ProofError(f"claim for another {what} than ordered", code="MX1712")
    if claim.price_ppm > order.price_ppm:
        raise ProofError(
            f"claim price of {claim.price_ppm:,} ppm exceeds the order's {order.price_ppm:,} ppm",
            code="MX1712",
        )


_SIZES: Final[Mapping[str, int]] = {
    "cluster_id": 32,
    "node_key": 32,
    "process_key": 32,
    "process_id": 32,
    "meter_signature": 64,
    "signature": 64,
    "nonce": 32,
    "buyer_nonce": 32,
    "model_digest": 32,
    "input_commitment": 32,
    "output_commitment": 32,
    "payee": 32,
}
"""Required length of each fixed-size bytes field."""

_TYPES: Final[Mapping[str, type]] = {"int": int, "bytes": bytes, "str": str}


def encode(record: MeterStatement | Claim | SignedClaim) -> bytes:
    """Encodes a record as a canonical CBOR map keyed by field name."""
    values = {item.name: getattr(record, item.name) for item in fields(record)}
    _check_fields(type(record), values)
    return canonical_cbor.dumps(values)


def _decode[Record](kind: type[Record], data: bytes) -> Record:
    """Parses a CBOR record, rejecting non-canonical encodings."""
    if len(data) > CLAIM_BYTES_MAX:
        raise ProofError(
            f"claim is too large: {len(data):,} bytes (maximum {CLAIM_BYTES_MAX:,})", code="MX1711"
        )
    try:
        values = canonical_cbor.loads(data)
    except ValueError as error:
        raise ProofError(f"claim is not valid CBOR: {error}", code="MX1711") from error
    if not isinstance(values, dict):
        raise ProofError("claim is not a CBOR map", code="MX1711")
    field_values = cast("dict[str, object]", values)
    _check_fields(kind, field_values)
    record = kind(**field_values)
    if encode(cast("Claim", record)) != data:
        raise ProofError("claim is not in canonical form", code="MX1711")
    return record


def _check_fields(kind: type[object], values: Mapping[str, object]) -> None:
    declared = {item.name: str(item.type) for item in fields(cast("type[Claim]", kind))}
    if values.keys() != declared.keys():
        # Unknown keys can be arbitrary CBOR values, so omit them from the message.
        missing = sorted(declared.keys() - values.keys())
        what = f"is missing fields: {', '.join(missing)}" if missing else "has unknown fields"
        raise ProofError(f"claim {what}", code="MX1711")
    for name, value in values.items():
        if type(value) is not _TYPES[declared[name]]:
            raise ProofError(
                f"invalid claim field {name!r}: expected {declared[name]}", code="MX1711"
            )
        if isinstance(value, int) and not 0 <= value <= U64_MAX:
            raise ProofError(f"invalid claim field {name!r}: expected 0 to 2^64 − 1", code="MX1711")
        if isinstance(value, bytes) and len(value) != _SIZES.get(name, len(value)):
            raise ProofError(
                f"invalid claim field {name!r}: expected {_SIZES[name]} bytes, got {len(value)}",
                code="MX1711",
            )


def _check_signature(key: bytes, signature: bytes, message: bytes, signer: str) -> None:
    exceptions = import_optional("cryptography.exceptions")
    ed25519 = import_optional("cryptography.hazmat.primitives.asymmetric.ed25519")
    try:
        ed25519.Ed25519PublicKey.from_public_bytes(key).verify(signature, message)
    except (exceptions.InvalidSignature, ValueError) as error:
        raise ProofError(f"the {signer}'s signature is invalid", code="MX1711") from error
