"""Cluster decisions without I/O: leases, placement and reconciliation."""
