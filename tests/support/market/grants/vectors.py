"""Writes the test vectors of grants.

Usage: `python tests/support/market/grants/vectors.py > vectors/grants.json`

Biscuit signs blocks with ephemeral keys, so each run produces different tokens with equal limits.
"""

from __future__ import annotations

import base64
import json
import sys

from maxwell.market.grants.token import GrantIssuer, Terms, narrow, read_grant

SECRET = bytes(range(32))
EXPIRES_S = 4_102_444_800
"""2100-01-01T00:00:00Z."""
MODULE = f"sha256:{'5a' * 32}"


def main() -> None:
    mint = GrantIssuer(SECRET)
    root = mint.sign("alice", Terms(energy_uj=50_000_000, expires_s=EXPIRES_S))
    sub_grant = narrow(root, Terms(energy_uj=5_000_000, cost_microusd=1_000_000, modules=(MODULE,)))
    short = narrow(sub_grant, Terms(expires_s=1_800_000_000))
    valid = []
    for token in (root, sub_grant, short):
        grant = read_grant(token, mint.name)
        valid.append(
            {
                "token": token,
                "accounts": grant.accounts,
                "energy_uj": str(grant.energy_uj),
                "spend_microusd": None if grant.cost_microusd is None else str(grant.cost_microusd),
                "expires_s": grant.expires_s,
                "modules": [list(block.modules) for block in grant.blocks],
            }
        )
    data = base64.urlsafe_b64decode(sub_grant)
    changed = data.replace(b"sha256:5a", b"sha256:5b")
    refused = {
        "its module was changed": base64.urlsafe_b64encode(changed).decode(),
        "it was cut": sub_grant[:-8],
        "another mint has signed it": GrantIssuer(bytes(32)).sign(
            "alice", Terms(energy_uj=50_000_000, expires_s=EXPIRES_S)
        ),
    }
    file = {
        "schema": "maxwell.grant-vectors/1",
        "node_key": SECRET.hex(),
        "mint": mint.name,
        "valid": valid,
        "refused": refused,
    }
    json.dump(file, sys.stdout, indent=2)
    sys.stdout.write("\n")


if __name__ == "__main__":
    main()
