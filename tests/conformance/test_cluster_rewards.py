"""A reward pays once per result, wherever its jobs are submitted and run."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

from maxwell.client.requests import ApiRequest
from maxwell.client.sync import SyncProcess
from maxwell.cluster.node_api_models import drain
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import ConfigError
from maxwell.records.api.daily_usage import AccountDay
from support.cluster.nodes import Member
from support.program import await_true, maxwell

CONFIG = """
node = { budget = "1 kJ" }
sponsor = [{ name = "large", escrow = "10 J" }, { name = "small", escrow = "2.5 mJ" }]

[[reward]]
sponsor = "large"
name = "primes"
resolver = "prime"
pays = "1 mJ"

[[reward]]
sponsor = "small"
name = "scarce"
resolver = "prime"
pays = "1 mJ"

[[reward]]
sponsor = "large"
name = "loss"
resolver = "regex"
pattern = 'loss ([0-9]+)'
direction = "down"
pays = "1 mJ"

[[reward]]
sponsor = "large"
name = "text"
resolver = "stream"
file = "information/devil.txt"
limit = 5000
pays = "20 uJ"

[[reward]]
sponsor = "large"
name = "sieve"
resolver = "predicate"
pays = "20 uJ"

[[reward]]
sponsor = "large"
name = "digits"
resolver = "proof"
model = "digits"
inputs = "x.npy"
batch = 4
pays = "20 J"

[[model]]
name = "digits"
onnx = "models/digits_mlp.onnx"
"""
EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Member]]:
    """Node a owns the rewards and b also offers them. Both are drained, so jobs run on c."""
    directory = tmp_path_factory.mktemp("rewards")
    (config := directory / "node.toml").write_text(CONFIG)
    for name in ("information", "models"):
        shutil.copytree(EXAMPLES / name, directory / name)
    np.save(directory / "x.npy", np.load(EXAMPLES / "models/digits_test.npz")["images"][:4])
    with ExitStack() as stack:
        url = stack.enter_context(LocalServer(directory / "nats")).url
        members = [Member(directory / name, url, str(config)) for name in "ab"]
        members.append(Member(directory / "c", url))
        for member in members:
            member.start()
            stack.callback(member.stop)
            member.await_joined()
        for name in "ab":
            members[2].client.ask(drain(name, on=True))
        await_true(
            "only c accepts jobs",
            lambda: all(m.nodes()[name].state == "draining" for m in members for name in "ab"),
        )
        yield members
    for member in members:
        audit = maxwell("audit", str(member.state), cwd=directory)
        assert audit.code == 0, audit.err


def search(
    member: Member, first: int, last: int, *, reward: str = "primes", account: str = "default"
) -> SyncProcess:
    args = [str(first), str(last)]
    return member.client.submit(
        "samples:scientist.wasm", args=args, rewards=[reward], account=account, funds="5 J"
    )


@pytest.mark.tier("ci")
def test_concurrent_jobs_are_paid_once_per_prime(members: list[Member]) -> None:
    for home in members[:2]:
        home.client.open_account("lab", funds="30 J")
    jobs = [search(home, 100, 10_000, account="lab") for home in members[:2]]
    ended = [job.wait() for job in jobs]
    assert [job.node for job in ended] == ["c", "c"]
    assert sum(job.results for job in ended) == 1_204
    rows = members[2].client.ask(ApiRequest("GET", "/v1/usage", list[AccountDay]))
    rows = [row for row in rows if row.account == "lab"]
    assert sum(row.earned_credits for row in rows) == 1_204_000
    balances = [home.client.close_account("lab").balance_credits for home in members[:2]]
    assert sum(balances) - 60_000_000 == sum(r.earned_credits - r.paid_credits for r in rows)


def test_pinned_jobs_share_the_paid_results(members: list[Member], tmp_path: Path) -> None:
    def run(member: Member, last: str) -> SyncProcess:
        return member.client.submit(
            "samples:scientist.wasm",
            args=["10", last],
            rewards=["primes"],
            dirs=[f"{tmp_path}:/data"],
        )

    assert run(members[0], "20").wait().results == 4
    used = {p.name for p in members[1].client.processes(ended=True) if p.node == "c"}
    job = run(members[1], "30")
    assert job.name not in used, "a finished job with the same name would hide its status"
    await_true("23 and 29 are paid", lambda: job.info().results == 2)
    assert search(members[0], 10, 32).wait().results == 1


def test_payments_stop_when_the_escrow_is_empty(members: list[Member]) -> None:
    job = search(members[1], 100, 1_000, reward="scarce").wait()
    assert (job.results, job.earned_credits) == (3, 2_500)


def test_running_command_receives_its_earnings(members: list[Member], tmp_path: Path) -> None:
    argv = ["sh", "-c", "echo loss 9; echo loss 8; exec sleep 1000"]
    job = members[1].client.submit(argv, rewards=["loss"], carry=True, cwd=str(tmp_path))
    await_true("the job is paid", lambda: job.info().earned_credits > 0)
    job.kill()
    assert job.wait().node == "c"


def test_reward_must_be_configured_on_the_submitting_node(members: list[Member]) -> None:
    with pytest.raises(ConfigError, match="reward 'primes' is not configured"):
        search(members[2], 1, 10)


@pytest.mark.parametrize(
    ("reward", "sample", "args"),
    [
        ("text", "learner", []),
        ("sieve", "scientist", ["2000000000000", "2000000000300"]),
        ("digits", "thinker", ["digits"]),
    ],
)
def test_predictions_and_proofs_are_paid_only_by_the_owner(
    members: list[Member], reward: str, sample: str, args: list[str]
) -> None:
    def run(member: Member, account: str = "default") -> tuple[object, bool]:
        job = member.client.submit(
            f"samples:{sample}.wasm", args=args, rewards=[reward], account=account, funds="4 J"
        ).wait()
        return member.client.process(job.name).info().node, job.earned_credits > 0

    with pytest.raises(ConfigError, match=f"reward '{reward}' is available only on node a"):
        run(members[1])
    assert run(members[1], "default@a") == ("a", True)
    assert run(members[0]) == ("a", False)


def test_results_wait_for_a_crashed_owner(members: list[Member]) -> None:
    a, b, _ = members
    assert search(b, 40, 50).wait().results == 3
    a.kill()
    job = search(b, 40, 60)
    a.start()
    job.wait()
    await_true(
        "53 and 59 are paid",
        lambda: (job.name, 2) in {(p.name, p.results) for p in b.client.processes(ended=True)},
    )
