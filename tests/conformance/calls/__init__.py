"""Scenarios of model calls: their bills, their limits and each provider's API."""
