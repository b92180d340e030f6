"""A node's records pass the audit however long the node takes to start."""

import pytest

from maxwell.audit.run import audit_folder
from maxwell.engine.auction_engine import AuctionEngine
from support.simulation.audit import OPENING_S
from support.simulation.machine.programs import Script, Sleep
from support.simulation.scenario import simulated

pytestmark = pytest.mark.slow


@simulated
async def test_node_mints_nothing_before_it_has_logged_its_limits(world, monkeypatch):
    announce = AuctionEngine.announce

    def announce_late(engine):
        engine.clock.source.stall(5)
        announce(engine)

    monkeypatch.setattr(AuctionEngine, "announce", announce_late)
    # The simulation knows nothing of the stall, so leave the verdict to `maxwell audit`.
    monkeypatch.setattr("support.simulation.audit.OPENING_S", OPENING_S + 5)
    (node,) = await world.cluster("a", is_member=False, cells=1, power="1000 W")
    # The records have the ledger's totals about once a minute.
    await world.wait(await world.submit(node, "job", Script((Sleep(70),)), kind="command"))
    await node.stop()

    assert audit_folder(node.state).violation is None
