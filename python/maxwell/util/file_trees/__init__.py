"""Packs and measures directory trees, and writes a job's changes back to them."""
