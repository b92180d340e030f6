"""Helpers for the tests that run in an emulated host."""
