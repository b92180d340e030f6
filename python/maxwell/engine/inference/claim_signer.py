"""Signs usage records (meter statements) with the node key, and claims with process keys.

A guest cannot hold its own key, because the guest's author controls the guest's memory. The node
holds one key per process and signs only inferences that it ran or checked for that process, and
replies that the process committed to. A guest can therefore store, discard or submit a claim, but
cannot forge one.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from maxwell.proofs.signed_claims import (
    SEMANTICS,
    VERSION,
    Claim,
    MeterStatement,
    SignedClaim,
    process_id,
    sign_meter,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.proofs.verification_tiers import Tier

NO_BUYER: Final = bytes(32)
"""Buyer nonce used in claims for inferences that no sponsor requested."""


class ClaimSigner:
    """Creates and signs inference claims.

    Args:
        node_key: Key that signs meter statements.
        entropy: Returns 32 bytes for a purpose label. They are secret and unpredictable, except in
            deterministic mode.
        interval_ppm: Half-width of the uncertainty interval around metered energy.
    """

    def __init__(
        self,
        node_key: Ed25519PrivateKey,
        *,
        entropy: Callable[[str], bytes],
        interval_ppm: int,
    ) -> None:
        self._node_key = node_key
        self.node_key: Final = node_key.public_key().public_bytes_raw()
        self.cluster_id: Final = hashlib.sha256(
            b"maxwell cluster of one node v1\0" + self.node_key
        ).digest()
        self._entropy = entropy
        self._interval_ppm = interval_ppm
        self._keys: dict[int, Ed25519PrivateKey] = {}

    def process_id(self, pid: int) -> bytes:
        """Returns the process ID used in claims: the hash of the process's public key."""
        return process_id(self._key(pid).public_key().public_bytes_raw())

    def claim(
        self,
        pid: int,
        *,
        tier: Tier,
        nonce: bytes,
        buyer_nonce: bytes,
        model_digest: bytes,
        batch: int,
        commitments: tuple[bytes, bytes],
        slice_id: int,
        epoch: int,
        expires_epoch: int,
        fuel: int,
        energy_uj: int,
        price_ppm: int,
        payee: bytes,
        semantics: str = SEMANTICS,
    ) -> tuple[Claim, SignedClaim]:
        """Creates and signs a claim.

        Args:
            nonce: Nonce issued by the node before the run.
            buyer_nonce: The order's nonce, or `NO_BUYER`.
            batch: Number of inputs.
            commitments: Input and output commitments.
            slice_id: Number of time slices that the process had run when it made the request.
            expires_epoch: Last epoch in which the claim can be paid.
            fuel: Multiplication count, converted to fuel.
            price_ppm: Price per multiplication, in millionths of a credit, or credits per reply.
            payee: ID of the account to pay.
            semantics: The model's format.
        """
        key = self._key(pid)
        half_uj = -(-energy_uj * self._interval_ppm // 1_000_000)
        statement = MeterStatement(
            process_id=self.process_id(pid),
            slice_id=slice_id,
            epoch=epoch,
            nonce=nonce,
            fuel=fuel,
            energy_lo_uj=max(0, energy_uj - half_uj),
            energy_hi_uj=energy_uj + half_uj,
        )
        meter, signature = sign_meter(statement, self._node_key)
        claim = Claim(
            version=VERSION,
            cluster_id=self.cluster_id,
            node_key=self.node_key,
            process_key=key.public_key().public_bytes_raw(),
            meter=meter,
            meter_signature=signature,
            buyer_nonce=buyer_nonce,
            model_digest=model_digest,
            semantics=semantics,
            batch=batch,
            input_commitment=commitments[0],
            output_commitment=commitments[1],
            price_ppm=price_ppm,
            payee=payee,
            tier=tier.value,
            expires_epoch=expires_epoch,
        )
        return claim, SignedClaim.sign(claim, key)

    def discard_key(self, pid: int) -> None:
        self._keys.pop(pid, None)

    def _key(self, pid: int) -> Ed25519PrivateKey:
        key = self._keys.get(pid)
        if key is None:
            seed = self._entropy(f"process key {pid}")
            key = self._keys[pid] = Ed25519PrivateKey.from_private_bytes(seed)
        return key
