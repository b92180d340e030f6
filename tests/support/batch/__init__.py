"""Helpers for the tests of batches."""
