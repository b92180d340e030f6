"""Runs the thermal controller on simulated hardware: a cluster simulator and a UDP node."""
