"""Helpers for the tests of the kernel scheduler."""
