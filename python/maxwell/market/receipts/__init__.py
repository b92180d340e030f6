"""Signed receipts of what each process paid; docs/reference/receipts.md defines the formats.

Receipts should cost at most 0.1 % of a busy run's CPU time. Signing is the most expensive step, so
batches share a signature and the rate is capped. In a run, the interval is 1 s per 32 processes,
rounded up. On a node, it is one minute, or longer if that would exceed four receipts per second.

The Merkle tree proves that a receipt was issued, and each process's hash chain proves that none was
omitted. Unlike COSE Receipts (RFC 9942), which sign only the root, batches are chained too, so a
missing batch is detected.

The summary is replaced whenever the report is written. It is a separate file so that
`receipts.cbor` stays append-only. Ed25519 signatures are deterministic, so deterministic runs
produce identical files.

On a daemon, each batch also signs the events so far, because it may be killed before it can sign a
summary. The key is outside the state directory, so a copy for an auditor does not disclose it.
"""
