"""Cells: the worker processes, one per core, that run the auction."""
