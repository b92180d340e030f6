"""Runs, proves, verifies and prices model inferences on behalf of modules and commands."""
