"""Helpers for the tests of proofs."""
