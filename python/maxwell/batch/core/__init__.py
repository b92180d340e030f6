"""The life of a batch's tasks. This package does no I/O, reads no clock and knows no engine.

A *task* is one index of a batch, and an *attempt* is one job for it, including that job's restarts
and its judge. A driver calls `batch.Batch`, which takes each task through these steps:

1. A queue chooses the next attempt, if the total has room for it (`total`): `index_queue` in the
   order of the list, or `escalation` by solved tasks per cost.
2. The driver runs the job. If it has a judge, `judge` turns the judge's exit into the job's.
3. `verdicts` calls the attempt solved, unsolved or interrupted, and `escalation.requeued` decides
   whether the task gets another.
4. `cursor` counts the result, and `stop_rules` cancels the rest if they could not succeed.

`retry` continues a batch that has finished. `cluster_exits`, `node_tallies` and `charges` apply
only to jobs that a cluster runs.
"""
