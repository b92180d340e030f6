"""Helpers for the tests of preloading."""
