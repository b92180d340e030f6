"""Batches: many jobs from one submission, such as one for each task of a list.

core          the rules of a task's life, without I/O
directories   the working directory of each attempt
functions     Python functions as commands and judges
runs          a batch on a private node, and its saved run directory
api           `run_batch`, `open_run` and `compare_runs`
replay        a new run with the replies of an earlier one
views, page   a batch as text and plots, and as one HTML page
comparison    scores by variant or by run, with their intervals
publishing    the copy of a run that others may read
audit         the check of a signed score

`node.services.batches` runs batches on a node, and `cluster.http.batches` on a cluster. The client
gives each task one *row* for each variant and repetition (`config.variants`), and the core treats
each row as a task. A row's *index* starts at 1. Its *result* lists its attempts, and the batch's
*cursor* has the counts, which clients see as its *progress*. The ledger enforces a batch's total on
each model call (`market.batch_totals`).
"""
