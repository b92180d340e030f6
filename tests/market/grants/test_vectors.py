"""Tests that the grant token format is stable.

The published vectors are parsed both by Maxwell and by an independent reader based on the manual.
"""

from __future__ import annotations

import hashlib
import json
import re
from pathlib import Path

import pytest
from biscuit_auth import Biscuit, PublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from maxwell.errors import GrantError
from maxwell.market.grants.token import GrantIssuer, read_grant

VECTORS = json.loads(
    (Path(__file__).resolve().parents[3] / "vectors/grants.json").read_text("utf-8")
)


def test_issuer_key_is_derived_from_node_key() -> None:
    secret = bytes.fromhex(VECTORS["node_key"])
    derived_key = HKDF(SHA256(), 32, salt=None, info=b"maxwell grants 1").derive(secret)
    public = Ed25519PrivateKey.from_private_bytes(derived_key).public_key().public_bytes_raw()
    assert GrantIssuer(secret).name == public.hex() == VECTORS["mint"]


@pytest.mark.parametrize("vector", VECTORS["valid"], ids=lambda vector: vector["accounts"][-1])
def test_valid_vectors_are_parsed(vector: dict[str, object]) -> None:
    token = str(vector["token"])
    grant = read_grant(token, VECTORS["mint"])
    cost = None if grant.cost_microusd is None else str(grant.cost_microusd)
    assert vector == {
        "token": token,
        "accounts": grant.accounts,
        "energy_uj": str(grant.energy_uj),
        "spend_microusd": cost,
        "expires_s": grant.expires_s,
        "modules": [list(block.modules) for block in grant.blocks],
    }
    plain = Biscuit.from_base64(token, PublicKey(f"ed25519/{VECTORS['mint']}"))
    sources = "".join(plain.block_source(at) for at in range(plain.block_count()))
    ids = [hashlib.sha256(bytes.fromhex(i)).hexdigest()[:16] for i in plain.revocation_ids]
    first, *rest = ids
    assert vector["accounts"] == [f"grant:{first}", *(f"grant:{first}.{part}" for part in rest)]
    energies = re.findall(r"^energy_uj\((\d+)\);$", sources, re.MULTILINE)
    assert vector["energy_uj"] == min(energies, key=int)


@pytest.mark.parametrize("why", VECTORS["refused"])
def test_invalid_vectors_are_rejected(why: str) -> None:
    with pytest.raises(GrantError):
        read_grant(VECTORS["refused"][why], VECTORS["mint"])
