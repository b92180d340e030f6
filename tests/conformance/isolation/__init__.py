"""Scenarios of confinement and VMs: what a job can read, write and reach."""
