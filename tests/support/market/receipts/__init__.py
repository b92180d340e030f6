"""Helpers for the tests of receipts."""
