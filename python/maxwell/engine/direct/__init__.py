"""The scheduler for a standalone command, which runs without workers or an auction."""
