"""Starts a batch's Python jobs as forks of a shared process.

`subsystem` assigns each job to the `Preloader` of its *profile*: what jobs must have in common to
share a process, such as their interpreter and environment. That decides when the job starts and
what its `SharedProcess` imports. `runtimes.command.preload.interpreter` is that process's code.
A job that cannot be forked gets an *ordinary* start; a `str` result gives the reason.

The batch's account pays for a shared process, because dividing that cost among the tasks would
distort comparisons. Receipts show it as an admission fee, which counts against no limit of the job.
"""
