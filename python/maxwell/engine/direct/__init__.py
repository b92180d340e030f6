"""The scheduler for a standalone command, which runs without cells or an auction."""
