"""Runs a command beside a new node: `python on_node.py COMMAND…`."""

import os
import subprocess
import sys

import maxwell

with maxwell.local_node() as node:
    subprocess.run(sys.argv[1:], env={**os.environ, "MAXWELL_NODE": node.info().state}, check=True)
