"""Types, file formats and pure rules that several features share.

`run_metrics` and `status_snapshot` define metrics, `events` the event log, `run_directory` the
files of a run, and `api` a node's requests and responses. `maxwell.engine` writes these records,
and `maxwell.views` renders them.

A call's cost is *unconfirmed* if the provider reported no usage, so that its reservation is billed.
A reply is *reused* if it comes from a transcript, and *borrowed* if another job paid for it. A
batch *escalates* by running its unsolved tasks again, on the next *step* of `--escalate`.

The `cause` of an old record that has none is estimated from its `reason`, and can be wrong.
"""
