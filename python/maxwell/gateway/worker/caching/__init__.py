"""Adds prompt cache markers to continued conversations, for `--discount cache`."""
