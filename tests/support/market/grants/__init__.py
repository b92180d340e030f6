"""Helpers for the tests of grant tokens."""
