"""Cluster decisions without I/O: leases, placement and reconciliation.

A queued job that gets a bid or energy then waits only for memory, and bids for cores.
"""
