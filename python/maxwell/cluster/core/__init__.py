"""Cluster decisions without I/O. Start at `reconciler`; `maxwell.cluster` defines the terms.

A user's bid or top-up makes a queued job *urgent*: it waits only for memory, and bids for cores.
"""
