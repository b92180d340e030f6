"""Helpers for the tests of energy metering."""
