"""The guest API reports the same figures in every mode, and names what a mode lacks."""

from __future__ import annotations

import json
import socket
import sys
from contextlib import ExitStack

import numpy as np
import pytest

from maxwell.cluster.transport.local_nats_server import LocalServer
from support.conformance.deployment import AMPLE_SUPPLY, Daemon, cli, output_of
from support.conformance.job import toml_table
from support.conformance.marks import also_in_vm, only
from support.conformance.modes import DAEMON_MODES
from support.conformance.script_job import ScriptJob
from support.conformance.steps import one_cent_call
from support.engine.inference.fleet_helpers import MLP, inputs
from support.program import HANG_S, await_true
from support.runtimes.command.sandbox import skip_without_sandbox


@pytest.mark.tier("test", cases=["command-False"])
@pytest.mark.parametrize("confine", [False, True])
@also_in_vm
def test_job_reads_its_spending_and_changes_its_bid(mode, mode_name, confine):
    if confine:
        skip_without_sandbox()
    job = ScriptJob([one_cent_call()], spend_max="0.50USD", energy_max="100kJ", confine=confine)
    result = mode.run(job).verify("finished")
    (event,) = result.run.events("guest")
    bid = "no_auction" if mode_name == "command" else "ok"
    assert event["outcomes"] == [bid, "no_reward", "no_reward", "no_model"]
    status = event["status"]
    assert (status["spent_microusd"], status["remaining_microusd"]) == (10_000, 490_000)
    assert status["spent_uj"] >= status["model_uj"] == result.billed("energy_uj") > 0
    assert status["spent_uj"] + status["remaining_uj"] == 100_000_000_000
    assert status["price_ppm"] >= 1_000_000


ASKS_AFTER_EACH_CALL = """
import json, os, socket, sys
from workload import Workload

workload = Workload(sys.argv[1])
for _ in range(5):
    with socket.socket(socket.AF_UNIX) as server:
        server.connect(os.environ["MAXWELL_GUEST_API"])
        workload.run(json.load(open("plan.json"))[0])
        server.sendall(b"GET /v1/status HTTP/1.1\\r\\nHost: guest\\r\\n\\r\\n")
        reply = server.makefile("rb").read().partition(b"\\r\\n\\r\\n")[2]
    workload.log("guest", status=json.loads(reply))
workload.exit(0)
"""


@only(*DAEMON_MODES)
def test_spending_includes_the_call_that_has_just_returned(mode):
    job = ScriptJob([one_cent_call()], spend_max="0.50USD", script=ASKS_AFTER_EACH_CALL)
    spent = [event["status"]["spent_microusd"] for event in mode.run(job).run.events("guest")]
    assert spent == [10_000, 20_000, 30_000, 40_000, 50_000]


@only(*DAEMON_MODES)
def test_job_cannot_lift_its_owners_pause(mode, tmp_path_factory):
    """The job lends a connection to the test, which stands for a request in flight."""
    path = str(tmp_path_factory.mktemp("s") / "fd")
    lend = (
        "import os, socket, time; api = socket.socket(socket.AF_UNIX); "
        "api.connect(os.environ['MAXWELL_GUEST_API']); test = socket.socket(socket.AF_UNIX); "
        f"test.connect({path!r}); socket.send_fds(test, [b'+'], [api.fileno()]); time.sleep(1000)"
    )
    with socket.create_server(path, family=socket.AF_UNIX) as listener:
        listener.settimeout(HANG_S)
        run = mode.start(ScriptJob(script=lend, services=()))
        with listener.accept()[0] as job:
            (descriptor,) = socket.recv_fds(job, 1, 1)[1]
    pause = ("bid", run.name, "0.000001", "--node", mode.home.state)
    await_true("the bid is set", lambda: cli(*pause).code == 0)
    with socket.socket(fileno=descriptor) as api:
        api.sendall(b'POST /v1/bid HTTP/1.0\r\nContent-Length: 13\r\n\r\n{"urgency":1}')
        assert b'"paused_by_owner"' in api.recv(4096)


@pytest.mark.parametrize("kind", ["node", "cluster"])
def test_submitted_command_earns_every_type_of_reward(kind, tmp_path):
    (tmp_path / "text").write_text("aaab")
    np.save(tmp_path / "x.npy", inputs(4))
    tables = f"""
        [[sponsor]]
        name = "s"
        escrow = "10 J"
        [[model]]
        name = "digits"
        onnx = "{MLP}"
    """
    rewards = {
        "prime": {},
        "predicate": {},
        "stream": {"file": "text", "alphabet": "ab", "chunk": 4},
        "proof": {"model": "digits", "inputs": "x.npy", "batch": 4},
    }
    for name, options in rewards.items():
        keys = {"name": name, "resolver": name, "sponsor": "s", "pays": "1 mJ", **options}
        tables += toml_table("[[reward]]", keys)
    code = (
        "import maxwell_guest as g; g.report(1000003); g.believe([0.75, 0.25], reward='stream'); "
        "g.observe(); o = g.order(); g.deliver(g.infer('digits', o['input'], order=o['order']))"
    )
    with ExitStack() as stack:
        join = ()
        if kind == "cluster":
            join = (
                "--join",
                stack.enter_context(LocalServer(tmp_path / "nats")).url,
                "--name",
                "a",
            )
        daemon = Daemon(tmp_path / "a", *AMPLE_SUPPLY, *join)
        with (tmp_path / "a.toml").open("a") as config:
            config.write(tables)
        daemon.start()
        stack.callback(daemon.stop)
        daemon.await_ready()
        if join:
            daemon.await_members("a")
        flags = ("--name=job", "--funds=200J", "--wait", *(f"--reward={n}" for n in rewards))
        output_of("submit", "--node", daemon.state, *flags, "--", sys.executable, "-c", code)
        (record,) = json.loads(daemon.request("wait", "job", "--json"))
    # A prime, log2(ln 1000003) bits, log2(2.7) bits and 4 × 4,928 multiplications.
    assert int(record["earned_credits"]) == 1_000 + 3_788 + 1_432 + 20
    output_of("audit", daemon.state)
