"""The directories that a `--workdir` with placeholders gives to tasks.

A *run* is a batch from its submission through every `resume` and `retry`. Runs on different nodes
may name the same directories, so `records` keeps the last user of each on disk, beside it. A run
that needs a directory to itself renames the last user's *aside*, unless the user has *prepared* it
with files. `layout` finds an attempt's directory, `claims` locks it for a job, and `kept_work`
finds it for a later judge. `carried` keeps other runs' directories out of a cluster job's copy.
"""
