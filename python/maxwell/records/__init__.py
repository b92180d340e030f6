"""Data types and file formats for run results and live status.

`run` and `status_snapshot` define metrics, `events` the event log, and `run_directory` the
files of a run. `maxwell.engine` writes these records; `maxwell.views` renders them.
"""
