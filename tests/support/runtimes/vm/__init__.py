"""Helpers for the tests of VMs."""
