"""Helpers for the tests of paid inferences."""
