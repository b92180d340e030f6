"""Helpers for the tests of leases, totals and offline spending."""
