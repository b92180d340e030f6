"""Signed receipts of what each process paid; docs/reference/receipts.md defines the formats."""
