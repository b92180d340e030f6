"""Types, file formats and pure rules that several features share.

`run_metrics` and `status_snapshot` define metrics, `events` the event log, `run_directory` the
files of a run, and `api` a node's requests and responses. `maxwell.engine` writes these records,
and `maxwell.views` renders them.

The `cause` of an old record that has none is estimated from its `reason`, and can be wrong.
"""
