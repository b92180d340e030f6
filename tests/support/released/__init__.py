"""Helpers for the tests of data that releases stored."""
