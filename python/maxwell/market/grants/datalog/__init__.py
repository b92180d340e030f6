"""Static analysis of the Datalog that third-party Biscuit tools add to a grant.

The Biscuit library verifies and authorizes tokens. This package answers two questions that the
library cannot: how much work authorization may take (`complexity_limits`), and when a block expires
(`expiry`).

Biscuit's own limits cannot interrupt a join, and its 1 ms timeout rejects valid tokens on a busy
machine. A worker process with a timeout would also depend on load, and give holders unpaid CPU
time. Accepting only Maxwell's block format would break third-party attenuation.
"""
