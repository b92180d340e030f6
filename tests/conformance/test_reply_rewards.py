"""Agents are paid for proved replies in every mode that has rewards, and across restarts."""

from __future__ import annotations

import json
import shutil
import signal
import sys
import sysconfig
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path

import pytest

from maxwell.cluster.transport.local_nats_server import LocalServer
from support.conformance.deployment import AMPLE_SUPPLY, Daemon, cli, output_of
from support.conformance.job import toml_table
from support.engine.inference.reply_helpers import (
    AGENTS,
    MODEL,
    SPONSOR,
    agent,
    reply_reward,
    tiny_models,
)
from support.program import await_true
from support.runtimes.command.sandbox import skip_without_sandbox

pytestmark = pytest.mark.native
GUESS = """
import maxwell_guest as g, time
guess = lambda reward: g.commit(g.order(reward=reward)["order"], [1] * 4)
"""


@pytest.fixture
def directory(tmp_path):
    with tiny_models(tmp_path / "w") as path:
        shutil.copy(AGENTS / "honest.py", path)
        yield path


def tables(*rewards):
    text = toml_table("[[model]]", MODEL) + toml_table("[[sponsor]]", SPONSOR)
    return text + "".join(toml_table("[[reward]]", reward) for reward in rewards)


@contextmanager
def node(kind, directory, configuration=""):
    with ExitStack() as stack:
        join = ()
        if kind == "cluster":
            join = (
                "--join",
                stack.enter_context(LocalServer(directory / "nats")).url,
                "--name",
                "a",
            )
        daemon = Daemon(directory / "a", *AMPLE_SUPPLY, *join, tables=configuration)
        daemon.start()
        stack.callback(daemon.stop)
        daemon.await_ready()
        yield daemon


def paid_replies(records):
    output_of("audit", records)
    replies = list(map(json.loads, output_of("replies", records, "--json").splitlines()))
    assert all(reply["reply_with_special_tokens"] is not None for reply in replies)
    return [(reply["reward"], reply["line"], reply["verification"]) for reply in replies]


def test_table_of_prompts_warns_and_its_job_survives_a_restart(directory):
    (directory / "p.csv").write_text("sentence\nHi\n")
    code = "import os, time; open(f'up-{os.getpid()}', 'w'); time.sleep(999)"
    process = toml_table("[[process]]", agent("a", "-c", code, restart="always"))
    (directory / "fleet.toml").write_text(tables(reply_reward(prompts="p.csv")) + process)
    with node("node", directory.parent) as daemon:
        submitted = cli("submit", "--node", daemon.state, directory / "fleet.toml")
        assert "p.csv looks like a CSV table" in " ".join(submitted.err.split())
        await_true("the job starts", lambda: any(directory.glob("up-*")))
        daemon.restart(signal.SIGTERM)
        await_true("the job starts again", lambda: len(list(directory.glob("up-*"))) > 1)


def run_honest_agent(kind, directory, **keys):
    process = agent("honest", "honest.py", 9) | keys
    reward = reply_reward(tier="T2", audit_probability=1.0, stake="2 J")
    text = tables(reward) + toml_table("[[process]]", process)
    (directory / "fleet.toml").write_text(text + 'env = { MAXWELL_DATA_DIR = "data" }')
    if kind == "fleet":
        records = directory.with_name("run")
        output_of("run", "fleet.toml", "--out", records, cwd=directory)
    else:
        with node(kind, directory.parent) as daemon:
            output_of("submit", "--node", daemon.state, "--wait", "fleet.toml", cwd=directory)
        records = daemon.state
    assert paid_replies(records) == [("answer", 1, "proved"), ("answer", 3, "proved")]


@pytest.mark.parametrize(
    ("kind", "confine"),
    [
        ("fleet", True),
        ("node", False),
        ("cluster", False),
        ("node", True),
    ],
)
def test_agent_is_paid_for_the_replies_that_it_proves(kind, confine, directory):
    keys = {}
    if confine:
        skip_without_sandbox()
        # The sandbox does not mount editable installs.
        keys = {"confine": True, "dirs": [f"{Path(find_spec('maxwell').origin).parents[1]}:ro"]}
    run_honest_agent(kind, directory, **keys)


@pytest.mark.usefixtures("vm_environment")
def test_agent_in_a_vm_is_paid(directory):
    """The working directory holds the Python and packages that an image would normally provide."""
    ignored = shutil.ignore_patterns("tests", "docs", "examples", "samples")
    for name in ("maxwell", "numpy", "msgspec", "cbor2", "platformdirs"):
        package = Path(find_spec(name).origin).parent
        for path in (package, package.with_suffix(".libs")):
            if path.is_dir():
                shutil.copytree(path, directory / path.name, ignore=ignored)
    unused = shutil.ignore_patterns("test", "site-packages", "include", "share", "*.a")
    shutil.copytree(sys.base_prefix, directory / "python", symlinks=True, ignore=unused)
    python = f"python/bin/python{sysconfig.get_python_version()}"
    run_honest_agent("fleet", directory, vm=True, command=[python, "honest.py", "9"])


@pytest.mark.usefixtures("vm_environment")
def test_large_proof_from_a_vm_reaches_the_verifier(directory):
    code = f"{GUESS}g.deliver(dict(order=guess('answer')['order'], proof=bytes(20 << 20)))"
    process = agent("a", vm=True, command=["python3", "-c", code])
    (directory / "f.toml").write_text(tables(reply_reward()) + toml_table("[[process]]", process))
    cli("run", "f.toml", "--out", directory.with_name("run"), cwd=directory)
    assert '"code":"MX1706"' in (directory.with_name("run") / "events.jsonl").read_text()


def test_standalone_command_cannot_commit_to_a_reply(tmp_path):
    code = "import maxwell_guest as g\ntry: g.commit(1, [1])\nexcept g.GuestError as e: exit(e)"
    done = cli("run", "--out", tmp_path / "run", "--", sys.executable, "-c", code)
    assert "run it in a fleet or on a node (no_model)" in done.err


@pytest.mark.parametrize(
    "number",
    [signal.SIGKILL, signal.SIGTERM],
    ids=["crash", "shutdown"],
)
def test_restart_neither_returns_a_stake_nor_pays_twice(number, directory):
    rewards = (
        reply_reward("rare", tier="T2", audit_probability=0.000001, pays="1 uJ"),
        reply_reward("always", tier="T2", audit_probability=1, stake="40 J"),
    )
    with node("node", directory, tables(*rewards)) as daemon:

        def submit(name, code, *flags):
            flags += ("--funds=500J", "--reward=rare", "--reward=always", f"--name={name}")
            output_of("submit", "--node", daemon.state, *flags, "--", sys.executable, "-c", code)

        locked = directory / "locked"
        submit(
            "a",
            f"{GUESS}guess('rare'); guess('always'); open({str(locked)!r}, 'w'); time.sleep(999)",
        )
        await_true("the stake is locked", locked.exists)
        daemon.restart(number)
        if number == signal.SIGKILL:  # The stake is charged like any other reservation.
            (record,) = json.loads(cli("wait", "a", "--json", "--node", daemon.state).out)
            assert int(record["paid_credits"]) > 40_000_000
        else:
            assert "forfeited 40.0 J" in " ".join(daemon.request("why", "a").split())
        submit("b", f"{GUESS}guess('rare')", "--wait")
        module = cli("submit", "--node", daemon.state, "--reward=rare", "samples:hello.wasm")
        assert "MX1757" in module.err
    assert paid_replies(daemon.state) == [("rare", 1, "audited"), ("rare", 3, "audited")]
