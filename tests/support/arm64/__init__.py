"""Helpers for the tests of the Arm64 wheel."""
