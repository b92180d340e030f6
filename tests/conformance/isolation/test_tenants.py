"""Grants have separate job names, and accounts and grants work through every node."""

import json

from support.conformance.deployment import output_of
from support.conformance.marks import only
from support.conformance.modes import DAEMON_MODES


@only(*DAEMON_MODES)
def test_two_grant_holders_use_the_same_job_name(mode_name, shared_deployment):
    deployment = shared_deployment(mode_name)
    entry = deployment.worker
    deployment.home.request("account", "new", "tenants", "--funds", "100J")
    job = ("--name", "shared", "samples:sleeper.wasm", "--", "600000")
    for holder in ("alice", "bob"):
        token = entry.request("grant", "new", "20J", "--account", "tenants", "--for", holder)
        environ = {"MAXWELL_GRANT": token.strip()}
        assert output_of("submit", "--node", entry.state, *job, environ=environ) == "shared\n"
    killed = json.loads(entry.request("kill", "--json", "shared@alice", "shared@bob"))
    assert len({process["account"] for process in killed}) == 2
