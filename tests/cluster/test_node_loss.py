"""Five nodes and three NATS servers finish two accounts' batches although one node is lost.

Every attempt records its start in a journal outside the cluster, and writes a result file with a
unique name. The files that are written back are therefore the accepted results.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from random import Random

import msgspec
import pytest

from maxwell.client.sync import connect_sync
from maxwell.cluster.node_api_models import remove
from maxwell.errors import MaxwellError
from support.cluster.accounting import _final_receipts, _paid
from support.cluster.node_signals import freeze, send
from support.cluster.nodes import Member, cluster
from support.cluster.replicated_cluster import ReplicatedCluster
from support.program import HANG_S, await_true, maxwell, read_cmdline
from support.sizes import sized

pytestmark = pytest.mark.tier("15")

HOMES = {"lab": "a", "ops": "c"}
BATCHES = {f"{a}-{policy}": (a, policy) for a in HOMES for policy in ("lost", "never")}
FUNDS = 50_000_000_000
SCRIPT = """
node=${PWD#"$0"/}; node=${node%%/*}
echo "$1 $MAXWELL_INDEX $node" >> "$0/journal"
if [ -e "$0/hold-$node-$2" ] && mkdir "$0/holding-$2"; then
    echo "$$ $1 $MAXWELL_INDEX" > "$0/held-$2"
    until [ -e "$0/release-$2" ]; do sleep 0.5; done
fi
: > "$MAXWELL_INDEX.$node.$$"
"""
"""On request, one job of each restart policy stays on the node that is about to be lost."""


@pytest.fixture
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Member]]:
    directory = tmp_path_factory.mktemp("loss")
    with closing(ReplicatedCluster(directory)) as servers:
        servers.start()
        options = ("--budget", "200kJ", "--cells", "2")
        with cluster(directory, *"abcde", url=servers.url, options=options) as started:
            servers.leader()
            yield {member.name: member for member in started}


class Scenario:
    """Runs the batches through a node that survives."""

    def __init__(self, members: dict[str, Member], victim: str, jobs: int, seed: int) -> None:
        self.rng = Random(seed)
        self.members, self.victim = dict(members), members[victim]
        self.entry = members[self.rng.choice(sorted(members.keys() - {victim}))]
        self.root = self.victim.state.parent
        self.jobs, self.count = jobs, jobs // len(BATCHES)
        self.timeout_s = 2 * HANG_S + jobs / 2

    def starts(self) -> list[list[str]]:
        """Returns the batch, index and node of each attempt."""
        return [line.split() for line in (self.root / "journal").read_text().splitlines()]

    def cli(self, *arguments: str) -> list[dict]:
        arguments += ("--json", "--node", str(self.entry.state))
        done = maxwell(*arguments, cwd=self.root, timeout_s=self.timeout_s)
        assert done.out, done.err
        return json.loads(done.out)

    def wait(self, name: str) -> dict:
        with connect_sync(self.entry.state) as client:
            while True:
                try:
                    return msgspec.to_builtins(client.process(name).wait())
                except MaxwellError as error:
                    # The node may be lost before the wait begins.
                    if f"node {self.victim.name} " not in error.message:
                        raise
                time.sleep(0.5)

    def submit(self) -> None:
        (self.root / "journal").touch()
        for account, home in HOMES.items():
            self.members[home].client.open_account(account, funds=f"{FUNDS} uJ")
        for name, (account, policy) in BATCHES.items():
            (self.root / name).mkdir()
            payer = f"{account}@{HOMES[account]}"  # A search for the home skips busy nodes.
            terms = {"name": name, "account": payer, "restart": policy, "funds": "50 J"}
            command = ["sh", "-c", SCRIPT, str(self.root), name, policy]
            self.entry.client.submit(
                command, count=self.count, carry=True, cwd=self.root / name, **terms
            )

    def hold(self, *policies: str) -> None:
        for policy in policies:
            (self.root / f"hold-{self.victim.name}-{policy}").touch()

    def run(self, fault: str, *, after: int, held: tuple[str, ...]) -> None:
        """Loses the node once `after` jobs have started and it runs the `held` policies' jobs."""
        self.hold(*(() if after else held))
        self.submit()
        with ExitStack() as cleanup:
            pool = ThreadPoolExecutor()
            cleanup.callback(pool.shutdown, wait=False)
            waiting = pool.map(self.wait, BATCHES, timeout=self.timeout_s)
            cleanup.callback((self.root / "release-lost").touch)
            cleanup.callback((self.root / "release-never").touch)
            await_true("jobs run", lambda: len(self.starts()) >= after, within_s=self.timeout_s)
            self.hold(*held)
            files = [self.root / f"held-{policy}" for policy in held]
            await_true("jobs are held", lambda: all(f.exists() and f.read_text() for f in files))
            pids = freeze(self.victim.process.pid)
            if fault == "destroy":
                send(pids, signal.SIGKILL)
                self.members.pop(self.victim.name).kill()
                shutil.rmtree(self.victim.state)
            else:
                self.resume_when_superseded(pids)
            statuses = {status["name"]: status for status in waiting}
        if fault == "destroy":
            self.entry.client.ask(remove(self.victim.name))
        self.check_results(statuses)
        self.check_money(statuses)

    def resume_when_superseded(self, pids: list[int]) -> None:
        pid, name, index = (self.root / "held-lost").read_text().split()
        try:
            await_true(
                "the held job has run elsewhere",
                lambda: sum(start[:2] == [name, index] for start in self.starts()) > 1,
                within_s=self.timeout_s,
            )
        finally:
            send(pids[::-1], signal.SIGCONT)
        await_true("the superseded attempt is killed", lambda: not read_cmdline(int(pid)))
        (self.root / "release-never").touch()

    def check_results(self, statuses: dict[str, dict]) -> None:
        indexes = set(range(1, self.count + 1))
        for name, (_, policy) in BATCHES.items():
            progress = statuses[name]["batch"]
            starts = [(int(index), node) for batch, index, node in self.starts() if batch == name]
            results = Counter(int(path.name.split(".")[0]) for path in (self.root / name).iterdir())
            failed = set(progress.get("failed_indexes", ()))
            elsewhere = Counter(index for index, node in starts if node != self.victim.name)
            assert statuses[name]["outcome"] == "finished", statuses[name]
            assert (progress["succeeded"], progress["failed"]) == (
                self.count - len(failed),
                len(failed),
            )
            assert results.keys() >= indexes - failed, f"{name}: results are missing"
            assert set(results.values()) == set(elsewhere.values()) == {1}, name
            assert not failed & elsewhere.keys(), f"{name}: jobs failed on healthy nodes"
            if policy == "lost":
                assert not failed, statuses[name]
            else:
                assert len(starts) == len(dict(starts)), f"{name}: a job ran again"

    def is_settled(self) -> bool:
        supplies = [member.client.supply() for member in self.members.values()]
        return not any(supply.granted_credits or supply.leased_credits for supply in supplies)

    def check_money(self, statuses: dict[str, dict]) -> None:
        await_true("every reservation is settled", self.is_settled)
        accounts, report = self.entry.client.accounts(), self.cli("report")
        for member in self.members.values():
            member.process.terminate()
        receipts = []
        for member in self.members.values():
            member.process.wait(HANG_S)
            audit = maxwell("audit", str(member.state), cwd=self.root)
            assert audit.code == 0, audit.err
            receipts += _final_receipts(member.state)
        for account, home in HOMES.items():
            (balance,) = (a.balance_credits for a in accounts if a.name.startswith(account))
            paid, income, bills = (
                sum(int(row.get(key, 0)) for row in report if row["account"].startswith(account))
                for key in ("paid_credits", "basic_income_credits", "ended")
            )
            assert FUNDS + income == balance + paid, account
            costs = [_paid(r, 0) for r in receipts if r.identity.name.startswith(account)]
            if self.victim.name in self.members:
                assert (bills, paid) == (len(costs), sum(costs)), account
                continue
            # The destroyed node's receipts are gone, but the batches have totalled its results.
            gone = sum(b.startswith(account) and n == self.victim.name for b, _, n in self.starts())
            assert len(costs) <= bills <= len(costs) + gone, account
            own = [status for name, status in statuses.items() if name.startswith(account)]
            counted = sum(int(status["paid_credits"]) for status in own)
            assert sum(costs) <= counted <= paid, account
            if home != self.victim.name and bills == sum(s["batch"]["succeeded"] for s in own):
                assert counted == paid, account


@pytest.mark.slow
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("victim", "abcde")
@pytest.mark.parametrize("fault", ["destroy", "pause"])
def test_batches_survive_the_loss_of_any_node(
    members: dict[str, Member], fault: str, victim: str
) -> None:
    """`MAXWELL_TEST_SEED` selects other runs."""
    jobs = sized(small=200, large=2_000)
    seed = int(os.environ.get("MAXWELL_TEST_SEED", ord(victim) * len(fault)))
    scenario = Scenario(members, victim, jobs, seed)
    held = scenario.rng.choice([("lost",), ("lost", "never")])
    scenario.run(fault, after=scenario.rng.randrange(jobs // 20, jobs // 3), held=held)
