"""Helpers for the tests of real agent frameworks."""
