"""Helpers for the tests of nodes."""
