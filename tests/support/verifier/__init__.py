"""Helpers for the tests of the verifier page."""
