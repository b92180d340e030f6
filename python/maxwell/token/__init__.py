"""Signed receipts for each process's usage and charges, verifiable offline.

`registry` defines the fields, and `receipt` and `statements` define the formats. `book` writes
receipts during a run; `verify` and `audit` check them. See docs/reference/receipts.md.
"""
