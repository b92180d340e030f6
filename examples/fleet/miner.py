"""A hash miner that searches for ever smaller SHA-256 digests and earns no reward."""

# ruff: noqa: T201  Results go to stdout.
import hashlib
import itertools

best = "g"
for nonce in itertools.count():
    digest = hashlib.sha256(b"block %d" % nonce).hexdigest()
    if digest < best:
        best = digest
        print(f"nonce {nonce}: {digest}", flush=True)
