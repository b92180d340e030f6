"""The scheduler of a standalone command, which runs without cells or an auction."""
