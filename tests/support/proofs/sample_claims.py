"""A sample order, and claims for it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from maxwell.proofs.signed_claims import (
    Claim,
    MeterStatement,
    Order,
    commit_tensor,
    process_id,
    sign_meter,
)
from maxwell.proofs.verification_tiers import Tier

PROCESS = Ed25519PrivateKey.from_private_bytes(b"p" * 32)
NODE = Ed25519PrivateKey.from_private_bytes(b"n" * 32)
BUYER_NONCE, NONCE, MODEL = b"b" * 32, b"s" * 32, b"m" * 32
X = np.arange(12, dtype=np.int16).reshape(2, 6)
Y = np.arange(4, dtype=np.int16).reshape(2, 2)


def public(key: Ed25519PrivateKey) -> bytes:
    return key.public_key().public_bytes_raw()


def statement(**changes: Any) -> MeterStatement:
    baseline = MeterStatement(
        process_id=process_id(public(PROCESS)),
        slice_id=17,
        epoch=4,
        nonce=NONCE,
        fuel=1_000_000,
        energy_lo_uj=900,
        energy_hi_uj=1_100,
    )
    return replace(baseline, **changes)


def claim(meter: MeterStatement | None = None, **changes: Any) -> Claim:
    data, signature = sign_meter(statement() if meter is None else meter, NODE)
    baseline = Claim(
        version=1,
        cluster_id=b"c" * 32,
        node_key=public(NODE),
        process_key=public(PROCESS),
        meter=data,
        meter_signature=signature,
        buyer_nonce=BUYER_NONCE,
        model_digest=MODEL,
        semantics="maxwell-model/1",
        batch=2,
        input_commitment=commit_tensor(b"in", X, BUYER_NONCE),
        output_commitment=commit_tensor(b"out", Y, BUYER_NONCE),
        price_ppm=1_200_000,
        payee=b"a" * 32,
        tier="T0",
        expires_epoch=9,
    )
    return replace(baseline, **changes)


ORDER = Order(
    cluster_id=b"c" * 32,
    node_key=public(NODE),
    process_id=process_id(public(PROCESS)),
    nonce=NONCE,
    buyer_nonce=BUYER_NONCE,
    model_digest=MODEL,
    input_commitment=commit_tensor(b"in", X, BUYER_NONCE),
    batch=2,
    tier=Tier.HOST,
    price_ppm=1_200_000,
    payee=b"a" * 32,
    expires_epoch=8,
)
