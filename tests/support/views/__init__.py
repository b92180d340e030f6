"""Helpers for the tests of views."""
