"""A job that runs a Python script."""

from __future__ import annotations

from dataclasses import dataclass

from support.conformance.job import Job

SCRIPT = """
import json, sys
import maxwell_guest as guest
from workload import Workload

def outcome(call, *arguments):
    try:
        call(*arguments)
    except guest.GuestError as error:
        return error.code
    return "ok"

def query(workload):
    calls = [(guest.bid, 3), (guest.report, 7), (guest.observe,), (guest.order,)]
    outcomes = [outcome(*call) for call in calls]
    while outcomes[0] == "ok" and not 2_900_000 < guest.status()["bid_ppm"] <= 3_000_000:
        pass
    workload.log("guest", outcomes=outcomes, status=guest.status())

workload = Workload(sys.argv[1])
workload.run(json.load(open("plan.json"))[0])
query(workload)
workload.exit(0)
"""


@dataclass(frozen=True)
class ScriptJob(Job):
    """Runs Python code instead of the workload's main program."""

    script: str = SCRIPT

    def command(self, directory):
        return [self.python, "-S", "-c", self.script, self.journal_argument(directory)]
