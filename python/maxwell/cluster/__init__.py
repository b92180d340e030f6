"""Schedules jobs across nodes by energy price, with shared state in NATS JetStream.

`core` makes decisions without I/O, `transport` stores the state, `jobs` runs jobs locally, `http`
routes client requests, and `member` connects them to the local engine. A job's home node is the one
that holds the paying account. A standalone node does not import this package.
"""
