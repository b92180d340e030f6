"""`maxwell doctor --hardware`: load tests of RAPL, temperature sensors, GPUs and KVM.

The `record_*` modules touch the hardware and write traces. The `judge_*` modules read only those
traces, so a directory from another machine gives the same verdicts here.
"""
