"""Schedules jobs across nodes by energy price, with shared state in NATS JetStream.

`core` makes decisions without I/O, `transport` stores the state, `jobs` runs jobs locally, `http`
routes client requests, and `member` connects them to the local engine. A job's home node is the one
that holds the paying account. A standalone node does not import this package.

Read `core.state_schema` for the fields of a row, and `core.job_phases` for its life. To *amend* a
row is to queue a change, which is applied again after each write conflict until it is stored.
"""
