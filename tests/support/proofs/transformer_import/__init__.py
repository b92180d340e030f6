"""Helpers for the tests of imported transformers."""
