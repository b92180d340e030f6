"""Simulates a cluster's thermal control deterministically. `maxwell.lab.heat` has the terms."""
