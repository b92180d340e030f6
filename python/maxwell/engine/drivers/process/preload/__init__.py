"""Starts a batch's Python jobs as forks of a shared process.

`subsystem` assigns each job to a `Preloader`, which decides when the job starts and what its
`SharedProcess` imports. `maxwell.runtimes.command.preload.interpreter` is the code of that process.

The batch's account pays for a shared process, because dividing that cost among the tasks would
distort comparisons. Receipts show it as an admission fee, which counts against no limit of the job.
"""
