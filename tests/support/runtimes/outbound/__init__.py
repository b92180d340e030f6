"""Helpers for the tests of outbound requests."""
