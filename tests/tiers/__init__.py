"""Assigns every test to one tier: `make test`, the rest of CI, or a shard of `make test-full`.

A test without the `slow` marker runs in `make test`. A slow test runs in the tier under which
`features.toml` lists it, or else in the shard of `shards.toml` that has the longest prefix of its
ID. Nothing else has a say, so a commit selects the same tests on every machine.
"""
