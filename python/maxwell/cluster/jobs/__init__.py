"""Runs the cluster's jobs on this node: attempts, files, billing and thermal migration."""
