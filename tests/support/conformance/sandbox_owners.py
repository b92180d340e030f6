"""Submits jobs that create sandboxes, and looks up what remains of them."""

import sys

from e2b import Sandbox

import maxwell
from support.conformance.deployment import cli
from support.conformance.sandbox_calls import CALL_MODEL
from support.conformance.sandbox_clients import operator_of
from support.program import HANG_S

PRELUDE = f"""
import os, signal, sys
sys.tracebacklimit = 0
from e2b import Sandbox, Template
PATIENT = dict(timeout=3_600, request_timeout={HANG_S})
CALL = {CALL_MODEL!r} + " -o /dev/null -w '%{{http_code}} '"
def call(box, count=1, **envs):
    return box.commands.run(f"{{CALL}} & " * count + "wait", envs=envs, **PATIENT).stdout.split()
KEY, URL = ({{name: os.environ[name]}} for name in ("OPENAI_API_KEY", "OPENAI_BASE_URL"))
"""


def python(source):
    return "--", sys.executable, "-uc", PRELUDE + source


def submit(node, directory, name, *arguments, **environ):
    """Submits from a shell that has the operator's variables."""
    own = dict(line.split("=", 1) for line in (node.state / "e2b.env").read_text().splitlines())
    options = ("--node", node.state, "--name", name)
    return cli("submit", *options, *arguments, cwd=directory, environ=node.environ | own | environ)


def info(node, name):
    with maxwell.connect_sync(node.state) as client:
        return client.process(name).info()


def remaining(node):
    return [box.sandbox_id for box in Sandbox.list(**operator_of(node)).next_items()]
