"""Helpers for the tests of the gateway."""
