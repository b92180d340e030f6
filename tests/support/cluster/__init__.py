"""Helpers for the tests of clusters."""
