"""Data types and file formats for run results and live status.

`run` and `view` define process and node metrics, `events` the event log, and `folder` and `own` the
run directory. `maxwell.engine` writes these records; `maxwell.observe` reads and renders them.
"""
