"""Starts a job that pauses when its funds run out, and waits for the pause."""

import json

from support.conformance.job import Job
from support.program import await_true


def pausable(*steps, **options):
    return Job(list(steps), **{"funds": "2J", "on_broke": "pause", "services": (), **options})


def status(mode, run):
    listed = json.loads(mode.home.request("ps", "--all", "--json"))
    return max((job for job in listed if job["name"] == run.name), key=lambda job: job["pid"])


def await_paused(mode, run):
    def is_paused():
        job = status(mode, run)
        assert job["outcome"] is None, job["reason"]
        return job["paused"]

    await_true("the job is paused", is_paused)
    return status(mode, run)
