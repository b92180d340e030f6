"""Verifies that signed receipts add up, and that the reports and events beside them agree."""
