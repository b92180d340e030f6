"""Static analysis of the Datalog that third-party Biscuit tools add to a grant.

The Biscuit library verifies and authorizes tokens. This package answers two questions that the
library cannot: how much work authorization may take (`cost`), and when a block expires (`expiry`).
"""
