"""A real daemon whose loop is stopped, so that a test can play the part of its replicator."""

import json
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from msgspec.structs import replace

from maxwell.batch.core.cursor import BatchCursor
from maxwell.batch.core.template import BatchTemplate
from maxwell.market.daily_limits import DailySpend
from maxwell.market.grant_limits import Allowance
from maxwell.node.replication.replica import Replica, ReplicatedTotal
from maxwell.node.replication.service import LedgerService
from maxwell.node.rpc import ledger_messages as rpc
from maxwell.node.rpc.ledger_messages import OWN, Holding
from maxwell.node.rpc.messages import Lease
from maxwell.node.services import node_services
from maxwell.node.storage.state import AccountRow, GrantRow
from maxwell.units import NS_PER_S
from support.simulation.machine.programs import Script, Sleep
from support.simulation.steps import open_unaudited
from support.simulation.world import World
from support.spending.parts import ManualClock, job_config, rows_of

CLAIMED = Holding("a", "lineage", term=1)
GRANT = "grant:g"
LEASE_S = 20


def peer(total=1_000, count=1, **fields):
    """Returns a ledger with a daily limit, a grant and a portable batch."""
    limits = {"total_spend_max_microusd": total, "spend_max_microusd": total}
    config = replace(job_config(count=count, parallel=count, **limits), name="batch")
    row = json.dumps({"work": json.dumps({"process": {"total_spend_max": "1 USD"}})})
    return Replica(
        balances={"default": 1_000, "lab": 1_000, GRANT: 100},
        accounts={"lab": AccountRow(1, 0)},
        daily={"lab": DailySpend(0, 1_000)},
        grants={GRANT: GrantRow("lab", "ann")},
        allowances={GRANT: Allowance("", 100, 200, expires_s=1 << 32)},
        batches={"batch": BatchTemplate(config, Path("/"), 1.0, cluster_job=row)},
        cursors={"batch": BatchCursor()},
        totals={"batch": ReplicatedTotal(total)} if total else {},
        **fields,
    )


class FrozenNode:
    """Runs one job of the account `lab`, which has 1,000 micro-dollars a day.

    Attributes:
        events: what its `LedgerService` has told the replicator.
    """

    def __init__(self, node, events):
        self.engine = node.daemon.engine
        self.services = node.daemon.services
        self.ledgers = self.services.ledgers
        self.ledger = node.ledger
        self.ledger.daily_limits.set_limit("lab", 1_000)
        self.job = self.engine.processes.by_name["job"]
        self.events = events
        self.clock = ManualClock()
        self.clock.now_ns = (node.clock.monotonic_ns() // NS_PER_S + 1) * NS_PER_S
        node.clock.monotonic_ns = node.clock.boot_ns = self.clock.monotonic_ns

    def connect(self):
        self.ledgers.lease = Lease(1, self.clock.now_ns // 1_000_000 + LEASE_S * 1_000)
        self.ledgers.handle(rpc.SetHolding(OWN, CLAIMED))
        self.export(OWN)
        self.confirm(OWN)
        self.events.clear()

    def export(self, *snapshots):
        return self.ledgers.handle(rpc.ExportLedgers(list(snapshots))).rows

    def confirm(self, *homes):
        self.ledgers.handle(rpc.ConfirmLedgers(list(homes), 1))

    def adopt(self, replica, base=None):
        base_rows = base and rows_of(base)
        self.ledgers.handle(rpc.ImportLedger("b", CLAIMED, rows_of(replica), base_rows, "b"))

    def spend(self, microusd):
        self.ledger.daily_limits.reserve("lab", microusd)
        self.ledger.daily_limits.spend("lab", microusd)
        self.engine.commit()


@contextmanager
def frozen_node(*, has_joined=True):
    events = []

    def service(*arguments, **options):
        return LedgerService(*arguments, **options | {"publish": events.append})

    async def start():
        await world.start_nats()
        node = world.add_node("a", is_member=False, cells=1, budget="1000 J")
        await node.start()
        if has_joined:
            node.daemon.services.ledgers.join()
        await open_unaudited(node, "lab", "100 J")
        terms = {"kind": "command", "account": "lab", "funds": "1 J"}
        await world.running(await world.submit(node, "job", Script((Sleep(99),)), **terms))
        return node

    world = World()
    with world.opened(), patch.object(node_services, "LedgerService", service):
        yield FrozenNode(world.complete(start()), events)
