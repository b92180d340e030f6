"""Runs cluster jobs in VMs, and moves their images and checkpoints between nodes.

A moving VM is stopped for at most a minute plus one second per 2 MiB of its checkpoint. Nodes keep
that in `cluster.checkpoints`, in the state directory, until the VM resumes.
"""
