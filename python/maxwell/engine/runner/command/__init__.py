"""Runs one Linux command in the foreground, on all cores."""
