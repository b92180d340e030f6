"""Presents run data as reports, plots, explanations, tables and Prometheus metrics.

This package only reads records and never affects a run. Expensive imports (matplotlib, rich) are
deferred to the functions that need them.
"""
