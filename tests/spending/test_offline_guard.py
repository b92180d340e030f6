"""A node that is cut off spends each limit down to its floor, and no further."""

from types import SimpleNamespace

import pytest

from maxwell.market.grant_limits import Allowance
from maxwell.node.replication.floor_tracker import FloorTracker
from maxwell.node.replication.offline_guard import PAUSED_WARNING, OfflineGuard
from maxwell.node.replication.offline_shares import Floor
from maxwell.node.rpc.ledger_messages import OWN
from maxwell.node.storage.state import SINGLETON_KEY
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.exit_status import ExitStatus
from support.node.memory_table import MemoryTable
from support.spending.parts import TODAY, ManualClock, cost, funded_ledger, job_config, job_entry

GRANT = "grant:g"
SUB_GRANT = "grant:g.sub"


def floor(credits=0, uj=0, microusd=0):
    return Floor(credits, uj, microusd, TODAY, microusd)


class Node:
    """Has a ledger whose floors are zero, except for `changes`. A fleet file has opened `fleet`."""

    def __init__(self, changes):
        self.ledger = ledger = funded_ledger(ManualClock(), "default", "lab", "fleet", "lab@b")
        ledger.open_grant(GRANT, "lab", Allowance("", 600, 500))
        ledger.grants.payers[GRANT] = "lab"
        ledger.grants.open(SUB_GRANT, Allowance(GRANT, 300, 200))
        ledger.daily_limits.set_limit("lab", 700)
        ledger.batch_totals.open("b", 800, 0)
        names = "default", "lab", "lab@b", GRANT, SUB_GRANT, "b/total"
        floors = dict.fromkeys(names, floor()) | changes
        floors = {name: one for name, one in floors.items() if one}
        self.table = MemoryTable({SINGLETON_KEY: floors, "calls": floors})
        self.floors = FloorTracker(self.table)
        self.current = {}
        self.held = set()
        engine = SimpleNamespace(economy=SimpleNamespace(ledger=ledger), processes=self)
        accounts = SimpleNamespace(is_from_submission=lambda name: name == "fleet")
        self.guard = OfflineGuard(engine, self.floors, accounts)

    def set_held(self, entry, *, is_held):
        assert entry.exit_status is None, "its slot may belong to another job"
        (self.held.add if is_held else self.held.remove)(entry)

    def start(self, account, **options):
        entry = self.current["job"] = job_entry(account=account, **options)
        self.ledger.lease(entry.pid, account, 100)
        return entry

    def pauses(self, account, offline=OWN, **options):
        entry = self.start(account, **options)
        self.guard.enforce({offline})
        return entry in self.held

    def fits(self, account, amount, *, pays_energy=True, **options):
        config = job_config(account, **options)
        return self.guard.fits_share(config, amount, pays_energy=pays_energy)


LIMITS = [
    ("lab", "lab", "credits", 400),
    ("lab", "lab", "microusd", 700),
    ("fleet", "fleet", "credits", 1_000),
    (SUB_GRANT, "lab", "microusd", 700),
    (SUB_GRANT, GRANT, "credits", 600),
    (SUB_GRANT, GRANT, "uj", 600),
    (SUB_GRANT, GRANT, "microusd", 500),
    (SUB_GRANT, SUB_GRANT, "uj", 300),
    (SUB_GRANT, SUB_GRANT, "microusd", 200),
]
"""An account, and the name, unit and rest of a limit that applies to it."""


@pytest.mark.parametrize(
    ("account", "name", "unit", "rest"), [*LIMITS, ("lab", "b/total", "microusd", 800)]
)
def test_call_may_reach_each_floor(account, name, unit, rest):
    node = Node({name: floor(**{unit: rest - 10})})
    amount = cost if unit == "microusd" else Amount
    assert node.fits(account, amount(10), cluster_batch="b")
    assert not node.fits(account, amount(11), cluster_batch="b")


@pytest.mark.parametrize(("account", "name", "unit", "rest"), LIMITS)
def test_job_is_paused_below_each_floor(account, name, unit, rest):
    assert not Node({name: floor(**{unit: rest})}).pauses(account)
    assert Node({name: floor(**{unit: rest + 1})}).pauses(account)


@pytest.mark.parametrize(
    ("account", "name"), [("default", "default"), (SUB_GRANT, SUB_GRANT), (GRANT, "lab")]
)
def test_limit_without_a_floor_has_no_share(account, name):
    node = Node({name: None})
    node.ledger.grants[SUB_GRANT].cost_microusd = None
    assert not node.fits(account, NOTHING)
    assert node.pauses(account)


def test_call_that_meets_no_limit_needs_no_share():
    assert Node({"default": None}).fits("default", Amount(5, 5), pays_energy=False)


@pytest.mark.parametrize(
    ("is_key", "limit", "fits"), [(True, 5, False), (True, None, True), (False, 5, True)]
)
def test_conversation_of_a_key_has_no_share(is_key, limit, fits):
    terms = {"is_key": is_key, "conversation_spend_max_microusd": limit}
    assert Node({}).fits(GRANT, NOTHING, **terms) == fits


@pytest.mark.parametrize("offline", [OWN, "b"])
def test_floors_are_stored_once_the_own_ledger_is_offline(offline):
    node = Node({})
    node.floors.on_confirmed()
    node.guard.enforce({offline})
    assert bool(node.table) == (offline == OWN)


def test_overdraft_takes_nothing_from_an_adopter_that_has_nothing():
    node = Node({})
    node.start("lab")
    node.ledger.held_remotely["lab"] = node.ledger.daily_limits.held_remotely["lab"] = 5_000
    node.guard.enforce({OWN})
    assert not node.held


@pytest.mark.parametrize(("credits", "has_share"), [(1_000, True), (1_001, False)])
def test_new_account_of_a_fleet_file_uses_the_share_of_default(credits, has_share):
    node = Node({"default": floor(credits)})
    assert node.fits("fleet", Amount(5)) == has_share
    assert node.pauses("fleet") != has_share


def test_other_new_account_has_no_share():
    node = Node({"lab": None})
    node.ledger.daily_limits.set_limit("lab", None)
    assert not node.fits("lab", NOTHING)


@pytest.mark.parametrize(
    ("account", "offline", "options", "is_paused"),
    [
        pytest.param("lab@b", "b", {}, True, id="adopted ledger"),
        pytest.param("lab@b", OWN, {}, False, id="connected ledger"),
        pytest.param("lab@b", "b", {"is_key": True}, False, id="key"),
        pytest.param("lab", OWN, {"cluster_batch": "b"}, True, id="portable total"),
        pytest.param("lab", "b", {"cluster_batch": "b"}, False, id="connected total"),
        pytest.param("lab", OWN, {"cluster_batch": "b", "home_node": "c"}, False, id="remote"),
    ],
)
def test_job_is_paused_if_an_adopter_may_have_all_its_funds(account, offline, options, is_paused):
    assert Node({}).pauses(account, offline, **options) == is_paused


def test_job_without_funds_is_left_alone():
    node = Node({})
    node.current["job"] = job_entry(account="lab@b")
    node.guard.enforce({"b"})
    assert not node.held


@pytest.mark.parametrize("has_exited", [False, True])
def test_paused_job_has_one_warning_until_it_resumes_or_exits(has_exited):
    node = Node({})
    entry = node.start("lab@b")
    for _ in range(2):
        node.guard.enforce({"b"})
        assert entry.warnings == [PAUSED_WARNING]
    if has_exited:
        entry.exit_status = ExitStatus("killed", "kill_requested", "")
    assert entry.funds.warning_conditions[PAUSED_WARNING]() != has_exited
    node.guard.enforce(())
    assert (entry.warnings, entry in node.held) == ([], has_exited)
