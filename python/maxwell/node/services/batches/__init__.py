"""Drives `maxwell.batch.core` on a node: stores batches, starts their jobs and reports the exits.

A job becomes a process only when it gets a slot, which it keeps across restarts. One transaction
records a job's exit and the next job, so a crash neither skips nor repeats an index. The jobs of a
portable batch get their slots here too, but `maxwell.cluster.http.batches` submits them.

`start_room` decides how many more jobs a node starts or claims: the least that memory and cores
(`machine_room`), weights and providers (`gateway.engine.scheduling.start_window`) allow.

A resume is a retry's submission with `is_resume`. If a task's result has `judged_next`, its next
job only judges that earlier attempt, which is the job's `Job.kept`. It reads the attempt's log, or
in a cluster its kept result.

A batch's `template` is its submission, and its `cursor` is its progress: `active` has the indexes
of the running tasks, and `position` counts the starts. Its *record* is stored with its task list,
and gets the cursor when the batch finishes. `service.BatchServices` lists the parts.
"""
