"""Helpers for the tests of thermal control."""
