"""The long-running node that `maxwell up` starts.

The API process serves `http` and `e2b`, and forwards requests over `rpc` to the engine's process.
There, `services` handle them, and `storage` keeps their state. `replication` copies that state for
a cluster. A state directory that `is_of_run` belongs to the private node of one `maxwell run`.
"""
