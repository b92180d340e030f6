"""Drives `maxwell.batch.core` on a node: stores batches, starts their jobs and reports the exits.

A job becomes a process only when it gets a slot, which it keeps across restarts. One transaction
records a job's exit and the next job, so a crash neither skips nor repeats an index. The jobs of a
portable batch get their slots here too, but `maxwell.cluster.http.batches` submits them.

`service.BatchServices` lists the parts.
"""
