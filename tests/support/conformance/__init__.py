"""Helpers for the scenarios of `tests/conformance`: jobs, modes and oracles."""
