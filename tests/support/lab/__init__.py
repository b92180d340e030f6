"""Helpers for the tests of experiments."""
