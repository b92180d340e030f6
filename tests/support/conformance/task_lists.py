"""Runs an agent over a task list on a node, with each kind of isolation."""

import pytest

from support.conformance.deployment import cli

ISOLATIONS = [(), ("--confine",), ("--vm",)]
AGENT = """
import os, sys, urllib.request

urllib.request.urlopen(urllib.request.Request(
    os.environ["OPENAI_BASE_URL"] + "/chat/completions", sys.argv[1].encode(),
    dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]),
)).read()
print(sys.argv[2], os.environ["TAG"], os.environ["MAXWELL_TASK_TEXT"], file=open("done", "a"))
"""


@pytest.fixture(params=ISOLATIONS, ids=lambda flags: "".join(flags) or "command")
def isolation(request):
    if "--vm" in request.param:
        request.getfixturevalue("vm_environment")
    return request.param


def on(daemon, subcommand, *arguments, **options):
    return cli(subcommand, "--node", daemon.state, *arguments, **options)
