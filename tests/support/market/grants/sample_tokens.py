"""Mints and uses sample grant tokens."""

from __future__ import annotations

from maxwell.market.grants.token import GrantIssuer, Terms, Token, narrow

MINT = GrantIssuer(bytes(32))
NOW_S = 1_800_000_000
A, B = (f"sha256:{letter * 64}" for letter in "ab")
ROOT_TERMS = Terms(energy_uj=50_000_000, expires_s=NOW_S + 1_000, cost_microusd=2_000_000)


def grant(*terms: Terms) -> str:
    token = MINT.sign("alice", ROOT_TERMS)
    for one in terms:
        token = narrow(token, one)
    return token


def use(token: str, *, module: str | None = A, now_s: int = NOW_S) -> None:
    Token(token, MINT.name).check(now_s=now_s, module=module)


def split_token(data: bytes) -> tuple[bytes, list[bytes], bytes]:
    """Splits a token into its authority, blocks and proof (protobuf fields 2, 3 and 4)."""
    parts: list[tuple[int, bytes]] = []
    at = 0
    while at < len(data):
        start, tag = at, data[at] >> 3
        at += 1
        length = shift = 0
        while True:
            byte = data[at]
            at += 1
            length |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                break
        at += length
        parts.append((tag, data[start:at]))
    first = b"".join(part for tag, part in parts if tag < 3)
    return first, [p for tag, p in parts if tag == 3], next(p for tag, p in parts if tag == 4)
