"""Runs Python programs that call the guest API as the commands of a fleet."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from textwrap import dedent
from typing import Any

from support.fleets import Run, run

PRELUDE = """
import json, os, socket, subprocess, sys, time
import maxwell_guest as guest

def failure(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except guest.GuestError as error:
        return error.code

def wait_for(condition):
    while not condition():
        time.sleep(0.01)

def connect(path=None):
    client = socket.socket(socket.AF_UNIX)
    client.connect(path or os.environ["MAXWELL_GUEST_API"])
    return client

def show(**values):
    print(json.dumps(values), flush=True)
"""
SPONSORS = [{"name": "s", "escrow": "10 J"}]
PREDICATE = {"name": "sieve", "sponsor": "s", "resolver": "predicate", "pays": "1 mJ"}


def source(code: str) -> str:
    return PRELUDE + dedent(code)


def program(name: str, code: str, **keys: object) -> dict[str, object]:
    command = [sys.executable, "-S", "-c", source(code)]
    return {"name": name, "command": command, "funds": "200 J", **keys}


def run_programs(directory: Path, *processes: dict[str, object], **tables: Any) -> Run:
    """Runs a fleet, checks conservation and audits its receipts."""
    return run(
        processes, base=directory, out=directory / "run", deterministic=False, budget="1 kJ",
        **tables,
    )  # fmt: skip


def shown(found: Run, name: str) -> dict[str, Any]:
    """Returns the values that a program passed to `show`."""
    record = found[name]
    errors = found.output.get((name, "stderr"), b"").decode()
    assert (record.outcome, record.exit_code) == ("finished", 0), (record.reason, errors)
    return json.loads(found.output[name, "stdout"])
