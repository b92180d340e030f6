"""The simulated parts of a machine: its processes, clock and disk, and the running of jobs."""
