"""Helpers for the tests of the heat experiments."""
