"""An agent for task lists on a node, and the steps that retry it."""

import json
import sys

from msgspec.structs import replace

from maxwell.client import requests
from maxwell.records.task_results import TaskList
from support.conformance.steps import one_cent_call

AGENT = """
import os, sys, urllib.request

for _ in range(2):
    urllib.request.urlopen(urllib.request.Request(
        os.environ["OPENAI_BASE_URL"] + "/chat/completions", sys.argv[1].encode(),
        dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]),
    )).read()
print(os.environ["MAXWELL_TASK_N"], file=open("done", "a"))
"""


def numbers(count):
    return TaskList(["n"], [[str(n)] for n in range(count)])


def agent(**behavior):
    return [sys.executable, "-IS", "-c", AGENT, json.dumps(one_cent_call(**behavior)[-1])]


def retry(node, name, env=None, **keys):
    work = node.ask(requests.retry_submission(name))
    process = work.process | keys | {"env": work.process.get("env", {}) | (env or {})}
    return node.send(replace(work, process=process))[0]
