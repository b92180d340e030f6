"""A grant is sufficient to run jobs, and never allows more than it specifies.

The tests use a real daemon with a loopback listener, and a mock model provider.
"""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest
from biscuit_auth import Biscuit, BlockBuilder, PublicKey

import maxwell
from maxwell.audit.run import audit_folder
from maxwell.client.sync import SyncNode
from maxwell.errors import ConfigError, GrantError, InsufficientEnergy, MaxwellError, NodeError
from maxwell.market.grants.token import Terms, narrow, read_grant
from maxwell.records.api.models import Grant, NewGrant
from maxwell.records.api.state_dir import read_connection_info
from support.market.grants.expensive_blocks import EXPENSIVE
from support.market.receipts.reference_auditor import verify_records
from support.program import CODE, HANG_S, await_true, environment
from support.scripted.constant_usage import ConstantUsage

pytestmark = [pytest.mark.slow, pytest.mark.native, pytest.mark.tier("ci")]


@pytest.fixture(scope="module")
def provider() -> Iterator[ConstantUsage]:
    with ConstantUsage() as server:
        yield server


# The daemon's clocks run ahead by as many seconds as the file `clock` has bytes.
DAEMON = """
import os, time
real_ns, real_clock_ns = time.time_ns, time.clock_gettime_ns
ahead_ns = lambda: os.path.getsize({clock!r}) * 10**9
time.time_ns = lambda: real_ns() + ahead_ns()
time.time = lambda: time.time_ns() / 1e9
time.clock_gettime_ns = lambda id: real_clock_ns(id) + (id == time.CLOCK_BOOTTIME) * ahead_ns()
"""


def advance_clock(state: Path, seconds: int) -> None:
    os.truncate(state / "clock", (state / "clock").stat().st_size + seconds)


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The state directory of a running daemon."""
    folder = tmp_path_factory.mktemp("node")
    argv = ["up", "--state", str(folder), "--port", "0", "--cells", "1", "--power", "3000 W"]
    (folder / "clock").touch()
    code = DAEMON.format(clock=str(folder / "clock")) + CODE
    process = subprocess.Popen([sys.executable, "-c", code, *argv], env=environment())
    try:
        await_true("the node is ready", lambda: read_connection_info(folder) is not None)
        yield folder
        with maxwell.connect_sync(folder, grant="") as node:  # A worker's tests may have made none.
            node.make_grant(NewGrant(energy="1 J"))
    finally:
        process.terminate()
        assert process.wait(HANG_S) == 0
    audit = audit_folder(folder)
    assert audit.violation is None, audit.violation
    assert "grants" in {check.name for check in audit.checks}
    verify_records(folder / "records")


@pytest.fixture
def owner(state: Path) -> Iterator[SyncNode]:
    with maxwell.connect_sync(state, grant="") as node:
        yield node


def holder(state: Path, token: str) -> SyncNode:
    return maxwell.connect_sync(state, grant=token)


def grant_status(owner: SyncNode, id_: str) -> Grant:
    return next(grant for grant in owner.grants() if grant.id == id_)


def test_unspent_funds_return_to_grant(owner: SyncNode, state: Path) -> None:
    issued = owner.make_grant(NewGrant(energy="50 J", holder="alice"))
    assert (issued.grant.left_uj, issued.grant.holder) == (50_000_000, "alice")
    with holder(state, issued.token) as alice:
        done = alice.submit("samples:hello.wasm").wait()
        assert done.outcome == "finished"
        assert alice.grants()[0].left_uj == 50_000_000 - done.paid_credits
        assert [process.name for process in alice.processes(ended=True)] == [done.name]


def test_grant_cannot_access_other_resources(owner: SyncNode, state: Path) -> None:
    other = owner.submit(["sleep", "60"], funds="1 J")
    issued = owner.make_grant(NewGrant(energy="5 J"))
    with holder(state, issued.token) as alice:
        more = partial(alice.make_grant, NewGrant(energy="1 J"))
        for refused in (alice.accounts, alice.info, more):
            with pytest.raises(GrantError, match="only permits running"):
                refused()
        for reached in (other.name, "nobody"):
            process = alice.process(reached)
            for refused in (process.info, process.kill, process.why, partial(process.fund, "1 J")):
                with pytest.raises(NodeError, match="not found for this grant"):
                    refused()
            with pytest.raises(NodeError):
                list(process.logs(follow=False))
        assert alice.processes() == []
        with pytest.raises(ConfigError, match="cannot pay with both a grant and account"):
            alice.submit("samples:hello.wasm", account="lab")
        with pytest.raises(NodeError, match=r"grant '.+' not found"):
            alice.revoke_grant(issued.grant.id)
    assert other.info().outcome is None
    other.kill()


def test_remote_holder_can_run_only_uploaded_modules(
    owner: SyncNode, state: Path, tmp_path: Path
) -> None:
    """Running a native command would give a remote holder the owner's privileges."""
    card = read_connection_info(state)
    assert card is not None
    issued = owner.make_grant(NewGrant(energy="20 J"))
    module = tmp_path / "own.wasm"
    module.write_bytes(
        Path(maxwell.__file__).with_name("samples").joinpath("hello.wasm").read_bytes()
    )
    with maxwell.connect_sync(card.url, token="", grant=issued.token) as guest:
        assert list(guest.submit(module).logs()) == ["hello, world"]
        with pytest.raises(ConfigError, match=r"not permitted .*: command$"):
            guest.submit(["id"], env={})
        with pytest.raises(ConfigError, match=r"not permitted .*: model_servers$"):
            guest.submit(module, model_servers=[f"127.0.0.1:{guest.address.port}"])
        work = {"process": {"module": "/etc/hostname"}}
        headers = {"Authorization": f"Bearer {issued.token}"}
        from support.node.fake_engine import Client

        client = Client(port=guest.address.port)
        status, body = client.ask("POST", "/v1/processes", work, **headers)
        assert (status, json.loads(body)["code"]) == (400, "MX1009")
        for path in ("/v1/usage", "/v1/events", "/metrics", "/", "/v1/accounts", "/v1/node"):
            assert client.ask("GET", path, None, **headers)[0] == 401
        client.close()
    with (
        maxwell.connect_sync(card.url, token="", grant=issued.token[:-9]) as stranger,
        pytest.raises(GrantError),
    ):
        stranger.grants()


def test_copies_and_sub_grants_share_one_balance(owner: SyncNode, state: Path) -> None:
    """Forty competing jobs, each allowed the full amount, share one balance."""
    issued = owner.make_grant(NewGrant(energy="2 J"))
    before = {account.name: account.balance_credits for account in owner.accounts()}

    def spend(number: int) -> int:
        token = narrow(issued.token, Terms(energy_uj=2_000_000)) if number % 2 else issued.token
        with holder(state, token) as child:
            try:
                process = child.submit("samples:spin.wasm", funds="0.3 J")
            except InsufficientEnergy:
                return 0
            return process.wait().paid_credits

    with ThreadPoolExecutor(8) as pool:
        paid = sum(pool.map(spend, range(40)))
    left = grant_status(owner, issued.grant.id).left_uj
    assert paid + left == 2_000_000
    assert left < 300_000
    assert before.keys() == {account.name for account in owner.accounts()}


def test_revocation_kills_grant_processes(owner: SyncNode, state: Path) -> None:
    issued = owner.make_grant(NewGrant(energy="30 J"))
    part = narrow(issued.token, Terms(energy_uj=10_000_000))
    with holder(state, issued.token) as alice, holder(state, part) as bob:
        ours = alice.submit(["sleep", "60"], funds="10 J", restart="always")
        theirs = bob.submit(["sleep", "60"], funds="5 J")
        with pytest.raises(GrantError, match="not derived from your own"):
            bob.revoke_grant(issued.token)
        assert alice.revoke_grant(part).energy_uj == 10_000_000
        assert "its grant was revoked" in str(theirs.wait().reason)
        with pytest.raises(GrantError, match="was revoked"):
            bob.grants()
        assert ours.info().outcome is None
        owner.revoke_grant(issued.grant.id)
        with pytest.raises(GrantError, match="was revoked"):
            alice.submit("samples:hello.wasm")
    await_true(
        "the remaining balance is refunded",
        lambda: issued.grant.id not in {g.id for g in owner.grants()},
    )
    ending = owner.process(ours.name).wait()
    assert (ending.outcome, ending.cause) == ("killed", "grant_ended")
    assert ending.reason == "its grant was revoked"


def test_query_does_not_register_sub_grants(owner: SyncNode, state: Path) -> None:
    """Queries must not register sub-grants, or a child job could exhaust their limit."""
    issued = owner.make_grant(NewGrant(energy="5 J"))
    part = narrow(narrow(issued.token, Terms(energy_uj=9)), Terms(energy_uj=8))
    with holder(state, part) as helper:
        assert [helper.grants()[0].energy_uj for _ in range(2)] == [8, 8]
    owner.make_grant(NewGrant(energy="5 J"))  # Forces a commit of all earlier changes.
    with closing(sqlite3.connect(f"file:{state}/node.db?mode=ro", uri=True)) as database, database:
        query = "SELECT count(*) FROM allowances WHERE key LIKE ?"
        found = database.execute(query, (f"grant:{issued.grant.id}%",)).fetchone()
    database.close()
    assert found == (1,)


def test_expired_grant_refunds_payer(owner: SyncNode, state: Path) -> None:
    owner.open_account("lab", funds="100 J")

    def lab() -> int:
        return next(a.balance_credits for a in owner.accounts() if a.name == "lab")

    issued = owner.make_grant(NewGrant(energy="40 J", account="lab", expires="300 s"))
    assert lab() == 60_000_000
    with holder(state, issued.token) as alice:
        process = alice.submit(["sleep", "60"], funds="10 J")
        advance_clock(state, 301)
        ending = process.wait()
        assert ending.reason == "its grant has expired"
        # The account also receives a small share of the commons, because its grant ran a job.
        await_true(
            "the remaining balance is refunded", lambda: lab() >= 100_000_000 - ending.paid_credits
        )
        with pytest.raises(GrantError, match="expired"):
            alice.grants()


def attenuate(token: str, block: str) -> str:
    key = PublicKey(f"ed25519/{read_grant(token).mint}")
    return Biscuit.from_base64(token, key).append(BlockBuilder(block)).to_base64()


def test_third_party_expiry_ends_processes_and_rejects_requests(owner, state):
    issued = owner.make_grant(NewGrant(energy="40 J", expires="1 h"))
    end = datetime.fromtimestamp(read_grant(issued.token).expires_s - 3_300, UTC).isoformat()
    with holder(state, attenuate(issued.token, f"reject if time($t), {end} < $t")) as alice:
        process = alice.submit(["sleep", "600"], funds="10 J")
        process.fund("1 J")
        advance_clock(state, 301)
        for request in (
            partial(process.fund, "1 J"),
            partial(process.bid, 2),
            process.kill,
            partial(alice.submit, ["true"]),
            alice.grants,
        ):
            with pytest.raises(GrantError, match="expired"):
                request()
        assert process.wait().reason == "its grant has expired"


@pytest.mark.parametrize(
    ("block", "why"),
    [
        (EXPENSIVE["join"][0], "too expensive"),
        ("energy_uj(-1)", "non-negative"),
        ("check if time($t), $t > 9000-01-01T00:00:00Z", "condition failed"),
    ],
    ids=["expensive", "negative", "not yet valid"],
)
def test_unusable_block_is_rejected(owner, state, block, why):
    token = attenuate(owner.make_grant(NewGrant(energy="1 J")).token, block)
    with holder(state, token) as alice:
        for request in (partial(alice.submit, "samples:hello.wasm"), alice.grants):
            with pytest.raises(GrantError, match=why):
                request()


def test_module_allowlist_is_enforced(owner: SyncNode, state: Path) -> None:
    digest = f"sha256:{'0' * 64}"
    issued = owner.make_grant(NewGrant(energy="5 J", modules=[digest]))
    with holder(state, issued.token) as alice:
        for work in ("samples:hello.wasm", ["true"]):
            with pytest.raises(GrantError, match="does not allow"):
                alice.submit(work)
        assert alice.grants()[0].left_uj == 5_000_000


def test_grant_from_another_node_is_rejected(owner: SyncNode, state: Path) -> None:
    """A user's nodes share a signing key, so only the database identifies the issuer."""
    issued = owner.make_grant(NewGrant(energy="5 J"))
    with maxwell.local_node(cells=1) as other:
        there = SyncNode(other.address._replace(grant=issued.token))
        with there, pytest.raises(GrantError, match="grant not found on this node"):
            there.submit("samples:hello.wasm")


@pytest.mark.parametrize(
    ("terms", "message"),
    [
        (NewGrant(energy="0 J"), "energy: must be greater than zero"),
        (NewGrant(energy="5"), "no unit"),
        (NewGrant(energy="1 GJ"), "1 GJ is required"),
        (NewGrant(energy="5 J", expires="0 s"), "expires: must be at least 1 s"),
        (NewGrant(energy="5 J", expires="500 ms"), "expires: must be at least 1 s"),
        (NewGrant(energy="5 J", holder='a");'), "holder: invalid name"),
        (NewGrant(energy="5 J", account="nobody"), "account 'nobody' not found"),
        (NewGrant(energy="5 J", modules=["x.wasm"]), "invalid module digest"),
    ],
)
def test_invalid_grant_terms_are_rejected(owner: SyncNode, terms: NewGrant, message: str) -> None:
    with pytest.raises(MaxwellError, match=message):
        owner.make_grant(terms)


HELPER = """
import json, os, sys, urllib.request
request = urllib.request.Request(
    os.environ["OPENAI_BASE_URL"] + "/chat/completions",
    data=json.dumps({"model": "gpt-4o-mini", "max_completion_tokens": 50,
                     "messages": [{"role": "user", "content": "2+2?"}]}).encode(),
    headers={"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]},
)
print(json.load(urllib.request.urlopen(request))["choices"][0]["message"]["content"])
"""
AGENT = """
import os, subprocess, sys
maxwell = [sys.executable, "-m", "maxwell"]
helpers = []
for number in range(3):
    part = subprocess.check_output([*maxwell, "grant", "narrow", "--energy", "20kJ"], text=True)
    words = [*maxwell, "submit", "--wait", "--funds", "30J", "--", sys.executable, sys.argv[1]]
    helpers.append(subprocess.Popen(words, env={**os.environ, "MAXWELL_GRANT": part.strip()}))
sys.exit(sum(helper.wait() for helper in helpers))
"""


def test_agent_delegates_sub_grants(
    owner: SyncNode, state: Path, provider: ConstantUsage, tmp_path: Path
) -> None:
    """Each model call is charged once to its sub-grant, and the daemon keeps the API key."""
    issued = owner.make_grant(NewGrant(energy="10 kJ", spend_max="1 USD"))
    helper = tmp_path / "helper.py"
    helper.write_text(HELPER)
    calls = len(provider.seen)
    with holder(state, issued.token) as alice:
        environ = {**os.environ, **provider.environ, "PYTHONPATH": environment()["PYTHONPATH"]}
        agent = alice.submit([sys.executable, "-c", AGENT, str(helper)], env=environ, funds="200 J")
        lines = list(agent.logs())
        assert agent.wait().exit_code == 0, lines
        assert len(provider.seen) == calls + 3
        everyone = alice.processes(ended=True)
    assert len({process.account for process in everyone}) == 4
    now = grant_status(owner, issued.grant.id)
    paid = sum(process.paid_credits for process in everyone)
    drawn = 10_000_000_000 - now.left_uj
    usage = [json.loads(line) for line in events(state) if '"model_call"' in line]
    settled = [call for call in usage if call["step"] == "settled"]
    assert len(settled) == 3
    assert drawn == paid > sum(int(call["paid_credits"]) for call in settled) > 0
    assert now.spent_microusd == sum(int(call["cost_microusd"]) for call in settled) > 0


def events(state: Path) -> list[str]:
    """Waits for three settled model calls in the audit log and returns all events."""
    found: list[str] = []

    def read() -> bool:
        found[:] = [
            line
            for path in sorted((state / "records").glob("*/events.jsonl"))
            for line in path.read_text().splitlines()
        ]
        return sum('"step":"settled"' in line.replace(" ", "") for line in found) >= 3

    await_true("three calls are settled in the records", read)
    return found


@pytest.mark.tier("test")
def test_spend_limit_covers_child_jobs(
    owner: SyncNode, state: Path, provider: ConstantUsage, tmp_path: Path
) -> None:
    """A command's spending limit also covers the jobs that it submits."""
    issued = owner.make_grant(NewGrant(energy="10 kJ"))
    helper = tmp_path / "helper.py"
    helper.write_text(HELPER)
    calls = len(provider.seen)
    environ = {**os.environ, **provider.environ, "PYTHONPATH": environment()["PYTHONPATH"]}
    with holder(state, issued.token) as alice:
        argv = [sys.executable, "-c", AGENT, str(helper)]
        agent = alice.submit(argv, env=environ, funds="200 J", spend_max="0.000001 USD")
        lines = "\n".join(agent.logs())
        assert agent.wait().outcome != "finished" or agent.returncode, lines
    assert len(provider.seen) == calls
    assert grant_status(owner, issued.grant.id).spent_microusd == 0


def test_all_credits_are_accounted_for(owner: SyncNode) -> None:
    supply = owner.supply()
    minted = supply.opening_credits + supply.budget_credits + supply.power_credits
    figures = {name: getattr(supply, name) for name in supply.__struct_fields__}
    assert minted == sum(
        figures[f"{where}_credits"]
        for where in ["held", "granted", "leased", "escrowed", "burned", "commons", "expired"]
    )
    assert 0 < supply.power_credits <= supply.cap_uj
