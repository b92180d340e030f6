"""Writes a job's changes back to the directory that it received a copy of."""
