"""Runs, proves, verifies and prices model inferences on behalf of Wasm workloads."""
