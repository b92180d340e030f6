"""Replicates ledgers to JetStream, and moves them between nodes.

The next node in name order takes over a lost node's ledger.
"""
