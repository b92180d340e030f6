"""Runs cluster jobs in VMs, and moves their images and checkpoints between nodes."""
