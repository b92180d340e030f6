"""Helpers for the tests of the runtimes."""
