"""Starts a batch's Python jobs as forks of a shared process.

`subsystem` assigns each job to a `Preloader`, which decides when the job starts and what its
`SharedProcess` imports. `maxwell.runtimes.command.preload.interpreter` is the code of that process.
"""
