"""Reads the call log of a job through the CLI."""

import json

from support.conformance.deployment import cli


def source(mode, run):
    """In a cluster, selects a node that does not run the job."""
    if hasattr(mode, "home"):
        return ("--node", mode.home.state)
    return ("--run", run.directory.with_suffix(".run"))


def calls(mode, run, *flags):
    done = cli("calls", run.name, "--json", *source(mode, run), *flags)
    assert (done.code, done.err) == (0, "")
    return [json.loads(line) for line in done.out.splitlines()]
