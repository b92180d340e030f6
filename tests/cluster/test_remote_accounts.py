"""A job on another node is limited by, and attributed to, the account that pays for it."""

import sys

import pytest

from cluster.nodes import cluster
from daemon.test_backups import call
from maxwell.cluster.node_api_models import drain
from support.program import await_true

pytestmark = pytest.mark.extended

SPIN = [sys.executable, "-c", "import time\nwhile time.process_time() < 0.8: pass"]


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """Two nodes: jobs submitted to the first run on the second."""
    with cluster(tmp_path_factory.mktemp("accounts"), "a", "b") as (a, b):
        a.client.ask(drain("a", on=True))
        await_true("a is draining", lambda: b.nodes()["a"].state == "draining")
        yield a, b


def settled_balance(node, name):
    await_true("the bill is paid", lambda: all(g.account != name for g in node.client.grants()))
    return next(one.balance_credits for one in node.client.accounts() if one.name == name)


def test_top_up_pauses_until_the_paying_account_is_funded(pair, tmp_path):
    a, _ = pair
    a.client.open_account("x", funds="2J")
    terms = {"account": "x", "funds": "2J", "top_up": True, "on_broke": "pause"}
    job = a.client.submit(SPIN, cwd=tmp_path, carry=True, **terms)
    await_true("it pauses or exits", lambda: (now := job.info()).paused or now.outcome)
    assert job.info().paid_credits <= 2_000_000
    a.client.fund_account("x", "50J")
    ended = job.wait()
    assert (ended.outcome, ended.node) == ("finished", "b")
    assert settled_balance(a, "x") == 52_000_000 - ended.paid_credits
    audit = call("audit", a.state)
    assert audit.returncode == 0, audit.stdout + audit.stderr


@pytest.mark.parametrize(("joules", "outcome"), [(3, "bankrupt"), (20, "finished")])
def test_top_up_spends_only_what_the_account_can_pay(pair, tmp_path, joules, outcome):
    a, _ = pair
    a.client.open_account(outcome, funds=f"{joules}J")
    terms = {"account": outcome, "funds": "2J", "top_up": True, "energy_max": "1kJ"}
    ended = a.client.submit(SPIN, cwd=tmp_path, carry=True, **terms).wait()
    assert (ended.outcome, ended.limit_reached) == (outcome, False)
    assert ended.paid_credits > 2_000_000
    assert settled_balance(a, outcome) == joules * 1_000_000 - ended.paid_credits


def test_remote_job_is_attributed_to_the_paying_account(pair, tmp_path):
    a, b = pair
    a.client.open_account("lab", funds="20J")
    job = a.client.submit(["sleep", "600"], cwd=tmp_path, carry=True, account="lab", funds="20J")
    for node in pair:
        assert {x.name: x.processes for x in node.client.accounts() if x.processes} == {"lab": 1}
    with b.client.opened("GET", "/metrics") as response:
        metrics = response.read().decode()
    lines = [line for line in metrics.splitlines() if f'process="{job.name}"' in line]
    assert lines
    assert all('account="lab"' in line for line in lines)
    job.kill()
