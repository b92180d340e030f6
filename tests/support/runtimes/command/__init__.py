"""Helpers for the tests of commands."""
