"""The kernel scheduler: runs the auction for Linux commands in a sched_ext BPF program."""
