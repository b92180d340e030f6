"""Schedules jobs across nodes by energy price, with shared state in NATS JetStream.

`core` makes decisions without I/O, `jetstream` stores the state, and `member` connects both to the
local engine. A standalone node does not import this package.
"""
