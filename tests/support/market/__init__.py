"""Helpers for the tests of the market."""
