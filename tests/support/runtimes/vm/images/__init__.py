"""Helpers for the tests of VM images."""
