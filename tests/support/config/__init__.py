"""Helpers for the tests of configuration files."""
