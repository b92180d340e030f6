"""Helpers for the tests of the guest API."""
