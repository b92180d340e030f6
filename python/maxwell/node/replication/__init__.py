"""Exports the ledger for replication, and imports the ledgers of nodes that are down.

A `home` names a ledger: `OWN` (empty) for this node's, or else a peer whose ledger it has adopted.
Dollar-only payers have `floor_credits`, which are unrelated to the floors of `offline_shares`.
"""
