"""Helpers for the tests of comparisons."""
