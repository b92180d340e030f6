"""Benchmarks accepting valid grants and rejecting forged ones.

Parsing and checking a grant attenuated five times should take no longer than verifying its
signatures individually with `cryptography`. Rejecting a forgery should be as fast. Compared with a
plain account, a grant should add at most 0.1 % to a process that spends 5 J (one second on a 5 W
core).

Reports the median thread CPU time over batches of calls.

`python benches/grants.py [--smoke]`
"""

from __future__ import annotations

import time
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from harness import emit, note, parse_options, percentile
from maxwell.errors import GrantError
from maxwell.market.grant_limits import Allowance
from maxwell.market.grants.token import GrantIssuer, Terms, Token, narrow
from maxwell.market.ledger import Ledger

if TYPE_CHECKING:
    from collections.abc import Callable

BLOCKS: Final = 6
NOW_S: Final = 1_800_000_000
MODULE: Final = f"sha256:{'5a' * 32}"
CALLS: Final = 50
SPENT_UJ: Final = 5_000_000
SPENT_US: Final = 1_000_000


def cost_us(work: Callable[[], object], blocks: int) -> float:
    """Returns the median CPU time per call."""
    costs: list[float] = []
    for _ in range(blocks):
        begin_ns = time.thread_time_ns()
        for _ in range(CALLS):
            work()
        costs.append((time.thread_time_ns() - begin_ns) / CALLS / 1_000)
    return percentile(sorted(costs), 50)


def grant_overhead_us(token: str, mint: str, blocks: int) -> float:
    """Returns the extra CPU time to fund a process from a grant instead of an account."""
    root_grant = Token(token, mint).grant
    ledger = Ledger()
    ledger.mint(2 * root_grant.energy_uj, line="opening")
    ledger.open_account("lab")
    ledger.fund_account("lab", 2 * root_grant.energy_uj)
    ledger.open_grant(root_grant.accounts[0], "lab", Allowance(energy_uj=root_grant.energy_uj))

    def live(account: str) -> None:
        ledger.lease(1, account, SPENT_UJ)
        ledger.close(1, None)
        ledger.forget(1)

    def on_grant() -> None:
        shown = Token(token, mint)
        shown.check(now_s=NOW_S, module=MODULE)
        for parent, name in pairwise(shown.grant.accounts):
            ledger.grants.open(name, Allowance(parent=parent))
        live(shown.grant.accounts[-1])
        for name in reversed(shown.grant.accounts[1:]):
            ledger.grants.drop(name)
        ledger.grants.take_changes()

    return cost_us(on_grant, blocks) - cost_us(lambda: live("lab"), blocks)


def main() -> None:
    options = parse_options(__doc__ or "")
    blocks = 1 if options.smoke else 40
    mint = GrantIssuer(bytes(32))
    token = mint.sign("alice", Terms(energy_uj=10**9, expires_s=NOW_S + 1_000))
    for number in range(1, BLOCKS):
        terms = Terms(energy_uj=10**9 - number, expires_s=NOW_S + 100, modules=(MODULE,))
        token = narrow(token, terms)
    forged = token[:400] + ("A" if token[400] != "A" else "B") + token[401:]
    other = GrantIssuer(bytes([1]) * 32).name

    def admit() -> None:
        Token(token, mint.name).check(now_s=NOW_S, module=MODULE)

    def refuse(text: str, by: str) -> None:
        try:
            Token(text, by)
        except GrantError:
            return
        raise AssertionError("the grant was accepted")

    key = Ed25519PrivateKey.from_private_bytes(bytes(32))
    data = bytes(150)
    signature, public = key.sign(data), key.public_key()

    def verify() -> None:
        for _ in range(BLOCKS + 1):  # The extra signature seals the chain.
            public.verify(signature, data)

    note(f"verifying a grant with {BLOCKS} blocks {blocks * CALLS:,} times")
    peer = cost_us(verify, blocks)
    emit(
        "grant_admission",
        cost_us(admit, blocks),
        "us",
        what=f"accept a grant with {BLOCKS} blocks, CPU time",
        times_peer=1.0,
        peer=f"verifying {BLOCKS + 1} signatures with `cryptography`",
        peer_value=peer,
    )
    emit(
        "grant_overhead",
        100 * grant_overhead_us(token, mint.name, blocks) / SPENT_US,
        "%",
        what="energy overhead of a grant for a 5 J process",
        target=0.1,
    )
    refused = {
        "changed": ("that was changed", forged, mint.name),
        "foreign": ("of another node", token, other),
    }
    for name, (what, text, by) in refused.items():
        emit(
            f"grant_refusal_{name}",
            cost_us(lambda text=text, by=by: refuse(text, by), blocks),
            "us",
            what=f"reject a grant {what}, CPU time",
            times_peer=1.0,
            peer=f"verifying {BLOCKS + 1} signatures with `cryptography`",
            peer_value=peer,
        )


if __name__ == "__main__":
    main()
