"""Packs directories into tar archives and extracts them without following symlinks."""
