"""Presents run data as reports, plots, explanations, tables and Prometheus metrics.

This package only reads records and never affects a run. Expensive imports (matplotlib, rich) are
deferred to the functions that need them.

A record with `metered_by` belongs to a Linux command, not a Wasm guest. Its `prior` is the usage of
earlier attempts. A cost is *unconfirmed* if it was assumed, because a call's usage is unknown.
"""
