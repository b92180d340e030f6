"""Schedules jobs across nodes by energy price, with shared state in NATS JetStream.

`core` makes decisions without I/O, `transport` stores the state, `jobs` runs jobs locally, `http`
routes client requests, and `member` connects them to the local engine. A job's home node is the one
that holds the paying account. A standalone node does not import this package.

Read `core.state_schema` for the fields of a row, and `core.job_phases` for its life. To *amend* a
row is to queue a change, which is applied again after each write conflict until it is stored.

These terms recur in every subpackage:

- A `member` is the object with this node's cluster services. Its `reconciler` caches the rows and
  decides what to do, and `reconciler.metrics` is the node row that the next heartbeat publishes.
- The nodes that are up form a *ring* in name order, in which a node's *group* is the next few. The
  *holder* of a home's accounts is that home, or a peer that has *adopted* them in its absence.
- `row.fence` numbers a job's attempts. An attempt away from its home needs a *share* of reserved
  credits: `row.grants` has the unused shares, and `row.lives` the attempts that are not yet paid.
- A `--carry` job runs in a copy of its directory. `row.sent` and `row.folder` are the digests of
  the submitted and the latest archive, and `row.folder_at` is the path that awaits the results.
- A row's *schema* is the version of its format, which an older node may not support.
- Code branches on these errors: MX2002 (not found), MX2005 (name in use), MX2007 (cannot write),
  MX2030 (cluster unreachable), MX2031 (peer unreachable) and MX2032 (file missing).
"""
