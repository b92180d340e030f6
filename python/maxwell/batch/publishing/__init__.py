"""Prepares a run for others to read: masks its secrets, and withholds its judge's parts."""
