"""The life of a batch's tasks. This package does no I/O, reads no clock and knows no engine.

A *task* is one index of a batch, and an *attempt* is one job for it, including that job's restarts
and its judge. A driver calls `batch.Batch`, which takes each task through these steps:

1. `agenda` chooses the next job. Judges of finished attempts go first. Then a queue chooses an
   attempt, if the total has room for it (`total`): `index_queue` in the order of the list,
   `escalation` by solved tasks per cost, or `pick_queue` by what a variant's attempt would tell.
2. The driver runs the job. If it has a judge, `records.judge_rules` decides the job's exit.
3. `verdicts` calls the attempt solved, unsolved or interrupted, by the table in `fair_chance`.
   `attempts` adds that to the task's result, and `follow_ups` decides whether the task gets another
   job. `judge_limits` rejects an answer on which the judge never finishes.
4. `cursor` and `scores` count the result. `stop_rules`, `crash_stops` and `judge_checks` cancel the
   rest if they could not succeed.

A *run* lasts from a submission, `resume` or `retry` until the batch ends. A task's *turn* is its
place in the order of starts. An attempt with a verdict uses up the task's *try* on its step.
`rerun_plan` resumes or retries a finished batch. `cluster_exits`, `node_tallies` and `charges`
apply only to jobs that a cluster runs.

An attempt's *work* is stored apart from its verdict (`records.judging`). While work awaits a
verdict, it is the result's `judged_next`, and the task's next job runs only the judge.
`continuations` chooses the recorded replies that a repeat reuses, `versions` notices a changed
agent or judge, `task_needs` estimates a task's memory and CPU time, and `verdicts` also names the
limit that stopped an attempt.
"""
