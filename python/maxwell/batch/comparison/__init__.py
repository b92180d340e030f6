"""Compares groups of tasks by their values, and runs as one batch in which the run is a variant."""
