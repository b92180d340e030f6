"""Drives portable batches: runs the tasks that their node hands out, and reports the exits."""
