"""An independent receipt verifier, based only on docs/reference/receipts.md.

It shares no code with Maxwell and reports only pass or fail. It implements CBOR itself and uses
libraries for SHA-256 and Ed25519.
"""

# pyright: basic
# Decoded values are untyped until validated.
from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey


class Rejected(Exception):
    """Verification failed."""


def require(condition: object, why: str) -> None:
    if not condition:
        raise Rejected(why)


def sha(*parts: bytes) -> bytes:
    return hashlib.sha256(b"".join(parts)).digest()


class Cbor:
    """A minimal CBOR decoder. Callers check for deterministic encoding by re-encoding."""

    def __init__(self, data: bytes) -> None:
        self.data, self.at = data, 0

    def take(self, n: int) -> bytes:
        require(self.at + n <= len(self.data), "ends early")
        self.at += n
        return self.data[self.at - n : self.at]

    def any(self, depth: int = 0) -> Any:
        require(depth <= 6, "deep")
        first = self.take(1)[0]
        kind, info = first >> 5, first & 31
        require(info < 28, "indefinite or reserved")
        n = info if info < 24 else int.from_bytes(self.take(2 ** (info - 24)), "big")
        if kind < 2:
            return n if kind == 0 else -1 - n
        if kind == 2:
            return self.take(n)
        if kind == 3:
            try:
                return self.take(n).decode()
            except UnicodeDecodeError as error:
                raise Rejected("no text") from error
        if kind == 4:
            require(n <= len(self.data), "long")
            return [self.any(depth + 1) for _ in range(n)]
        if kind == 5:
            require(n <= len(self.data), "long")
            pairs = [(self.any(depth + 1), self.any(depth + 1)) for _ in range(n)]
            require(all(type(k) is int and k >= 0 for k, _ in pairs), "keys")
            return dict(pairs)
        if kind == 6:
            signed = self.any(depth + 1) if n == 18 else None
            require(type(signed) is list, "tag")
            return ("sign1", signed)
        require(first in (0xF4, 0xF5, 0xF6), "simple")
        return {0xF4: False, 0xF5: True, 0xF6: None}[first]


def encode(value: Any) -> bytes:
    """Encodes a value as deterministic CBOR."""

    def head(kind: int, n: int) -> bytes:
        for info, width in ((24, 1), (25, 2), (26, 4), (27, 8)):
            if n < 24:
                return bytes([kind << 5 | n])
            if n < 256**width:
                return bytes([kind << 5 | info]) + n.to_bytes(width, "big")
        raise Rejected("large")

    if value is None or isinstance(value, bool):
        return {None: b"\xf6", True: b"\xf5", False: b"\xf4"}[value]
    if isinstance(value, int):
        return head(0, value) if value >= 0 else head(1, -1 - value)
    if isinstance(value, bytes):
        return head(2, len(value)) + value
    if isinstance(value, str):
        return head(3, len(value.encode())) + value.encode()
    if isinstance(value, tuple):
        return head(6, 18) + encode(value[1])
    if isinstance(value, list):
        return head(4, len(value)) + b"".join(map(encode, value))
    keys = sorted(value, key=encode)
    return head(5, len(value)) + b"".join(encode(k) + encode(value[k]) for k in keys)


def decode(data: bytes) -> Any:
    cbor = Cbor(data)
    value = cbor.any()
    require(cbor.at == len(data) and encode(value) == data, "not deterministic CBOR")
    return value


def items(data: bytes) -> list[Any]:
    found: list[Any] = []
    cbor = Cbor(data)
    while cbor.at < len(data):
        start = cbor.at
        value = cbor.any()
        require(encode(value) == data[start : cbor.at], "not deterministic CBOR")
        found.append(value)
    return found


def statement(data: bytes, key: bytes | None, kind: int) -> Any:
    """Verifies a statement with `key`, or with an opening's embedded key if `key` is None."""
    value = decode(data)
    require(isinstance(value, tuple) and len(value[1]) == 4, "no COSE_Sign1")
    protected, unprotected, payload, signature = value[1]
    require(isinstance(payload, bytes) and isinstance(signature, bytes), "parts")
    require(unprotected == {}, "unprotected")
    fields = decode(payload)
    require(isinstance(fields, dict) and fields.get(0) == 1 and fields.get(1) == kind, "kind")
    if key is None:
        key = fields.get(2)
    assert isinstance(key, bytes)
    require(protected == encode({1: -8, 4: sha(key)[:8]}), "protected")
    signed = encode(["Signature1", protected, b"", payload])
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, signed)
    except (InvalidSignature, ValueError) as error:
        raise Rejected("signature") from error
    return fields


def root(leaves: list[bytes]) -> bytes:
    """Computes a Merkle root by the recursive definition in RFC 9162, section 2.1.1."""
    if len(leaves) == 1:
        return leaves[0]
    k = 1
    while k * 2 < len(leaves):
        k *= 2
    return sha(b"\1", root(leaves[:k]), root(leaves[k:]))


def check_receipt(r: Any) -> None:
    require(isinstance(r, dict) and r.get(0) == 1, "version")
    for part in range(16, 23):
        require(isinstance(r.get(part), dict), "components")
    try:
        c, e = r[17], r[18]
        require(
            sum(c[k] for k in (1, 2, 3)) == sum(c[k] for k in (*range(4, 12), 15, 16)), "credits"
        )
        require(c[12] + c[13] <= c[11], "escrow")
        require(e[1] == e[2] + c[5], "energy")
        require(r[9] <= r[10], "interval")
        require(11 not in r or c[11] == 0, "ended with credits")
    except (KeyError, TypeError) as error:
        raise Rejected("structure") from error


CREDIT_KEYS = {
    "minted": 1, "held": 2, "leased": 3, "escrowed": 4, "burned": 5, "commons": 6, "expired": 7,
}  # fmt: skip
GAUGE_FIELDS = {
    (16, 7),
    (17, 11),
    (17, 12),
    (17, 13),
    (18, 3),
    (18, 4),
    (19, 1),
    (19, 2),
    (21, 1),
    (21, 2),
}


def verify_file(data: bytes, key: bytes | None = None) -> tuple[Any, dict[int, list[Any]], Any]:
    """Verifies a receipt file; returns the opening, receipts by process and final chain state."""
    read = items(data)
    require(read and all(isinstance(i, list) and len(i) == 2 for i in read), "items")
    first, none = read[0]
    require(none == [], "opening")
    opening = statement(first, None, 1)
    require(key in (None, opening[2]), "key")
    run = last = sha(first)
    chains: dict[int, list[Any]] = {}
    heads: dict[int, bytes] = {}
    before_ns = 0
    for number, (signed, receipts) in enumerate(read[1:]):
        batch = statement(signed, opening[2], 2)
        require((batch[2], batch[3], batch[4]) == (run, number, last), "batch")
        require(batch[5] >= before_ns, "time")
        leaves = [sha(b"\0", r) for r in receipts]
        require(len(leaves) == batch[6] and leaves and root(leaves) == batch[7], "tree")
        for raw, leaf in zip(receipts, leaves, strict=True):
            r = decode(raw)
            check_receipt(r)
            chain = chains.setdefault(r[3], [])
            require((r[7], r[8]) == (len(chain), heads.get(r[3], run)), "chain")
            require((r[1], r[2]) == (opening[5], opening[6]), "engine")
            if chain:
                b = chain[-1]
                require(11 not in b and b[10] == r[9], "after the end")
                require(all(b[k] == r[k] for k in range(1, 7)), "identity")
                for part in range(16, 23):
                    for k, v in b[part].items():
                        require((part, k) in GAUGE_FIELDS or v <= r[part][k], "shrinks")
            chain.append(r)
            heads[r[3]] = leaf
        last, before_ns = sha(signed), batch[5]
    return opening, chains, (run, last, heads, len(read) - 1)


def verify_run_directory(folder: Path, key: bytes | None = None) -> None:
    """Verifies a run directory."""
    opening, chains, (run, last, heads, batches) = verify_file(
        (folder / "receipts.cbor").read_bytes(), key
    )
    s = statement((folder / "summary.cbor").read_bytes(), opening[2], 3)
    require(s[2] == run and s[3] == opening[2], "run")
    require((s[4], s[5]) == (opening[3], opening[4]), "seed")
    require((s[6], s[7], s[8]) == (batches, last, sum(map(len, chains.values()))), "counts")
    require(s[9] == [[p, len(chains[p]), heads[p]] for p in sorted(chains)], "heads")
    ends = [chain[-1] for chain in chains.values()]
    require(all(11 in r for r in ends), "endings")
    require(s[13] == {k: sum(r[17][k] for r in ends) for k in range(1, 18)}, "sums")
    c, e, t = s[10], s[11], s[13]
    require(c[1] == sum(c[k] for k in range(2, 8)), "minted")
    require(c[5] == t[5] and c[6] == t[4] + t[6] + t[7] + t[8] + t[15] - c[8], "burned, commons")
    require(c[3] == t[11] and t[9] == t[3], "leased, sent")
    require(e[1] == e[2] + e[3] + e[4] + e[5], "metered")
    require(e[2] == c[5] + e[6] == sum(r[18][1] for r in ends), "processes")
    require(s[14] is True and s[17] == 0, "says so itself")
    report = (folder / "report.json").read_bytes()
    require(s[18] == sha(report), "report")
    for name, value in json.loads(report)["credits"].items():
        require(int(value) == c[CREDIT_KEYS[name]], name)
    events = folder / "events.jsonl"
    require(s[19] == (sha(events.read_bytes()) if events.exists() else None), "events")


def verify_score(folder: Path, key: bytes) -> tuple[int, int, int]:
    """Verifies a batch's signed score; returns its solved, unsolved and unscored tasks."""
    signed, *entries = items((folder / "score.cbor").read_bytes())
    s = statement(signed, key, 5)
    require(s[2] == key and s[6] == len(entries), "key, count")
    require(s[7] == root([sha(b"\0", encode(entry)) for entry in entries]), "root")
    names = "history.json results.csv solved.svg comparison.svg saved node/logs node/records"
    paths = [p for name in names.split() for p in (folder / name, *(folder / name).rglob("*"))]
    require(not any(path.is_symlink() for path in paths), "link")
    found = [
        [str(path.relative_to(folder)), path.stat().st_size, sha(path.read_bytes())]
        for path in paths
        if path.is_file() and not path.name.startswith(".")
    ]
    require(sorted(found) == entries, "files")
    require(json.loads((folder / "batch.json").read_bytes())["name"] == s[3], "name")
    lines = (folder / "saved/tasks.jsonl").read_bytes().splitlines()
    scores = [task_score(json.loads(line)["result"]) for line in lines]
    solved, unsolved = scores.count("solved"), scores.count("unsolved")
    require((s[8][0], s[8][3], s[8][4]) == (len(scores), solved, unsolved), "counts")
    return solved, unsolved, len(scores) - solved - unsolved


def task_score(result: Any) -> str:
    attempts = result.get("history", [])
    verdicts = [attempt["verdict"] for attempt in attempts]
    if result["outcome"] == "succeeded":
        require(not verdicts or "solved" in verdicts, "no accepted attempt")
        return "solved"
    awaits_judge = any((attempt.get("work") or {}).get("awaits_judge") for attempt in attempts)
    is_open = result["outcome"] != "failed" or result.get("has_step_left") or awaits_judge
    return "unsolved" if verdicts[-1:] == ["unsolved"] and not is_open else "unscored"


def verify_standalone(data: bytes, key: bytes | None = None) -> Any:
    """Verifies and returns a standalone receipt."""
    value = decode(data)
    require(isinstance(value, list) and len(value) == 6 and value[0] == "maxwell.receipt", "mark")
    _, first, signed, index, path, raw = value
    opening = statement(first, None, 1)
    require(key in (None, opening[2]), "key")
    batch = statement(signed, opening[2], 2)
    require(batch[2] == sha(first), "run")
    # RFC 9162, section 2.1.3.2.
    require(isinstance(index, int) and 0 <= index < batch[6], "index")
    fn, sn, r = index, batch[6] - 1, sha(b"\0", raw)
    for p in path:
        require(sn != 0, "path")
        if fn & 1 or fn == sn:
            r = sha(b"\1", p, r)
            if not fn & 1:
                while fn and not fn & 1:
                    fn, sn = fn >> 1, sn >> 1
        else:
            r = sha(b"\1", r, p)
        fn, sn = fn >> 1, sn >> 1
    require(sn == 0 and r == batch[7], "root")
    receipt = decode(raw)
    check_receipt(receipt)
    return receipt
