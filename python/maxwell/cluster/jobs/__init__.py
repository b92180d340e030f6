"""Runs the cluster's jobs on this node: attempts, files, billing and thermal migration.

Copying a carried directory of 2,700 files takes 0.2 to 0.3 s of CPU time for each job, so a node
that runs as root on Linux 5.10 or later gives a batch's commands overlays (`tree_pool`).

A `--carry` command that fails on a full disk restarts elsewhere, at most twice under
`--restart lost`. The connections of `provider_probes` send no request or key.
"""
