"""Exports the ledger for replication, and imports the ledgers of nodes that are down."""
