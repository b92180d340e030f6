"""The engine that schedules, meters and bills a node's processes, and its subsystems.

`core` has the state and the interfaces that the other parts share. `drivers` run one type of
workload each, `subsystems` add features to the life of a job, and `cells`, `kernel` and `direct`
are the three ways to schedule cores. `runner` has the event loops of `maxwell run`.

A job can have several processes in turn: a restart, its judge, a VM that resumes from its disk, or
the node's next boot. `core.process_state.ProcessEntry` describes one process, and drivers and
subsystems hold the state that only they use. `core.job.Job` is all that the next process inherits,
beside the configuration.
"""
