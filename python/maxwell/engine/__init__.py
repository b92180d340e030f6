"""The engine that schedules, meters and bills a node's processes, and its subsystems.

`core` has the state and the interfaces that the other parts share. `drivers` run one type of
workload each, `subsystems` add features to the life of a job, and `cells`, `kernel` and `direct`
are the three ways to schedule cores. `runner` has the event loops of `maxwell run`.

A job can have several processes in turn: a restart, its judge, a VM that resumes from its disk, or
the node's next boot. `core.process_state.ProcessEntry` describes one process, and drivers and
subsystems hold the state that only they use. `core.job.Job` is all that the next process inherits,
beside the configuration. An `entry` is always a `ProcessEntry`, and its `config` the job's options.

- A *run* (`is_run`) is an engine with a fixed set of processes, unlike the daemon.
- A process is *pending* until it is *placed*: funded and given a cell. It is *scheduled* once that
  cell knows it, and *broke* while its balance or its bid is too low to buy CPU time.
- A cell publishes each process's counters in a *slot* of shared memory: the spendable `purse`, the
  `escrow` for the current slice, the `bond` for the erasure tax, the `stake` on predictions, and
  totals such as `burned`. To *settle* a process is to copy these totals into the ledger.
- A *refilled* job gets *top-ups* from its account, and any other has fixed funds. A *dollar-only
  payer* is an account or grant with only a dollar limit, whose credits its funder refills.
"""
