"""An independent auditor for node records, based on docs/reference/receipts.md and run-files.md.

It reuses the CBOR and signature code of `oracle`, shares no code with Maxwell, and reports only
pass or fail. It requires complete records: all segments from the first, without gaps.
"""

# pyright: basic
# Decoded values are untyped until validated.
from __future__ import annotations

import json
from collections import Counter
from itertools import pairwise
from pathlib import Path
from typing import Any

from support.market.receipts.reference_verifier import (
    GAUGE_FIELDS,
    check_receipt,
    decode,
    items,
    require,
    root,
    sha,
    statement,
)

EMPTY = sha()
"""The root of a tree without leaves, RFC 9162, section 2.1.1."""


def tree(leaves: list[bytes]) -> bytes:
    return root(leaves) if leaves else EMPTY


class Auditor:
    """Verifies segments in order, accumulating state across them."""

    def __init__(self) -> None:
        self.key: bytes | None = None
        self.last = bytes(32)
        self.live_receipts: dict[int, bytes] = {}
        self.ended = 0
        self.sums: Counter[int] = Counter()
        self.counts: list[tuple[int, int]] = []
        self.allowed: list[tuple[int, int, int]] = []
        self.granted: dict[str, int] = {}
        self.spent: Counter[str] = Counter()
        self.closed_grants: set[str] = set()
        self.had_crash = False

    def segment(self, number: int, folder: Path) -> None:
        (first, carried), *batches = items((folder / "receipts.cbor").read_bytes())
        opening = statement(first, None, 1)
        self.key = self.key or opening[2]
        require(opening[2] == self.key, "key")
        s = opening[11]
        require((s[0], s[2], s[7]) == (number, self.last, ""), "follows")
        require((s[3], s[4]) == (len(carried), tree([sha(b"\0", r) for r in carried])), "carried")
        require(sorted(carried) == sorted(self.live_receipts.values()), "those who live")
        require((s[5], s[6]) == (self.ended, {k: self.sums[k] for k in range(1, 18)}), "totals")
        run = self.last = sha(first)
        path = folder / "events.jsonl"
        events = path.read_bytes() if path.exists() else b""
        read, count = 0, 0
        for index, (signed, receipts) in enumerate(batches):
            b = statement(signed, self.key, 2)
            require((b[2], b[3], b[4]) == (run, index, self.last), "batch")
            leaves = [sha(b"\0", r) for r in receipts]
            require((b[6], b[7]) == (len(leaves), tree(leaves)), "tree")
            for raw in receipts:
                self.receipt(raw, run)
            size, digest = b[8][0], b[8][1]
            require(read <= size <= len(events) and sha(events[:size]) == digest, "events")
            for line in events[read:size].splitlines():
                self.event(json.loads(line))
            if 2 in b[8]:
                self.check_ledger_totals(b[8][2], b[5])
            read, count, self.last = size, count + len(leaves), sha(signed)
        data = (folder / "seal.cbor").read_bytes()
        seal = statement(data, self.key, 4)
        require(
            (seal[2], seal[3], seal[4], seal[5]) == (run, len(batches), self.last, count), "seal"
        )
        require((seal[6], seal[7]) == (len(events), sha(events)), "sealed events")
        self.had_crash |= seal[9]
        self.last = sha(data)

    def receipt(self, raw: bytes, run: bytes) -> None:
        r = decode(raw)
        check_receipt(r)
        before = self.live_receipts.pop(r[3], None)
        if before is None:
            require((r[7], r[8]) == (0, run), "first")
        else:
            b = decode(before)
            require((r[7], r[8], r[9]) == (b[7] + 1, sha(b"\0", before), b[10]), "chain")
            require(all(b[k] == r[k] for k in range(1, 7)), "identity")
            for part in range(16, 24):
                for k, v in b.get(part, {}).items():
                    require((part, k) in GAUGE_FIELDS or v <= r[part][k], "shrinks")
        if 11 not in r:
            self.live_receipts[r[3]] = raw
            return
        self.ended += 1
        self.sums.update({k: r[17].get(k, 0) for k in range(1, 18)})
        self.draw(r[5], r[17][1] - r[17][10])

    def draw(self, account: str, credits: int) -> None:
        if account.startswith("grant:"):
            grant = account.split(".")[0]
            require(grant not in self.closed_grants or credits <= 0, "spent after its end")
            self.spent[grant] += max(0, credits)

    def event(self, e: Any) -> None:
        grant = e.get("grant", "").split(".")[0]
        if e["event"] == "granted":
            require(grant not in self.granted, "made twice")
            self.granted[grant] = int(e["credits"])
        elif e["event"] == "grant_raised":
            self.granted[grant] += int(e["credits"])
        elif e["event"] == "grant_ended":
            require(grant not in self.closed_grants, "ended twice")
            self.closed_grants.add(grant)
            consumed = self.granted[grant] - int(e["credits"])
            spent = self.spent[grant]
            require(consumed == spent or (self.had_crash and consumed > spent), "what came back")
        elif e["event"] == "model_call" and grant and e["step"] == "settled":
            self.draw(grant, int(e["paid_credits"]))
        elif e["event"] == "allowed":
            credits = int(e["opening_credits"]) + int(e["budget_credits"])
            self.allowed.append((int(e["t_ns"]), credits, int(e["power_mw"])))

    def check_ledger_totals(self, c: Any, t_ns: int) -> None:
        ends = [decode(raw)[17] for raw in self.live_receipts.values()]
        require(c[1] == sum(c[k] for k in range(2, 8)), "minted")
        require(c[5] == self.sums[5] + sum(r[5] for r in ends), "burned")
        balances = sum(r[11] for r in ends)
        require(c[3] <= balances <= c[3] + c[4], "leased")
        self.counts.append((t_ns, c[1]))

    def close(self) -> None:
        """Checks the grant and minting limits, which require all segments to have been read."""
        for raw in self.live_receipts.values():
            r = decode(raw)
            self.draw(r[5], r[17][1] - r[17][10])
        require(
            all(self.spent[grant] <= limit for grant, limit in self.granted.items()), "overspent"
        )
        if not self.allowed:
            return
        begin = (self.allowed[0][0], 0)
        for (t0, before), (t1, after) in pairwise([begin, *self.counts]):
            known = [a for a in self.allowed if a[0] <= t1]
            old = [a for a in known if a[0] < t0]
            fresh = known[-1][1] - (old[-1][1] if old else 0)
            power = max(p for _, _, p in known[max(0, len(old) - 1) :])
            slack = (t1 - t0) // 100 + 2 * 10**9
            require(after - before <= fresh + power * (t1 - t0 + slack) // 10**6, "minted too much")


def verify_records(folder: Path, key: bytes | None = None) -> None:
    """Verifies the records of a node that has been stopped."""
    auditor = Auditor()
    auditor.key = key
    names = sorted(path.name for path in folder.iterdir())
    require(names == [f"{number:06}" for number in range(1, len(names) + 1)], "segments")
    for number, name in enumerate(names, start=1):
        auditor.segment(number, folder / name)
    auditor.close()
