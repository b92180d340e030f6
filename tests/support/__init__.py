"""Shared test helpers for guests, fleets, subprocesses and accounting checks."""
