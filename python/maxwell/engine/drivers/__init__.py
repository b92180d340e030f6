"""Workload drivers, one for each kind of program that the engine can run."""
