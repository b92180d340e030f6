"""Drives `maxwell.batch.core` on a node: stores batches, starts their jobs and reports the exits.

A job becomes a process only when it gets a slot, which it keeps across restarts. One transaction
records a job's exit and the next job, so a crash neither skips nor repeats an index. The jobs of a
portable batch get their slots here too, but `maxwell.cluster.http.batches` submits them.

`start_room` decides how many more jobs a node starts or claims: the least that memory and cores
(`machine_room`), weights and providers (`gateway.engine.scheduling.start_window`) allow.

A resume is a retry's submission with `is_resume`. A job whose `Job.kept` is set is a judge from the
start. It reads the attempt's log, or in a cluster its kept result.

`service.BatchServices` lists the parts.
"""
