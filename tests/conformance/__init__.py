"""One set of scenarios, run through the real CLI in every mode: command, fleet, node and cluster.

The oracles are outside Maxwell: the test provider's invoice and the kernel's CPU accounting.

To add a scenario, take the `mode` fixture, describe a `Job` with the functions in
`support.conformance.steps`, and call `mode.run(job).verify(outcome)`. That checks the limits, the
bill, the outcome, the exit code and `maxwell audit`. A new option of `run` or `submit` also needs a
row in `test_options.py`.

Every test here is `slow`. Give one scenario of a new feature a `tier` marker; see `tiers`. Each
subdirectory is a topic with a shard of its own.

A scenario that is marked `also_in_vm` runs a second time with its job in a VM, on emulated QEMU.
"""
