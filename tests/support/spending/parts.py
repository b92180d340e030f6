"""Small parts for testing the rules of leases, totals and offline shares without a node."""

from types import SimpleNamespace

from msgspec.structs import asdict

from maxwell.config import ProcessConfig
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.gateway.shared.billing_ipc import Reserve
from maxwell.market.daily_limits import DAY_S
from maxwell.market.ledger import Ledger
from maxwell.node.replication.replica import encode
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import CallRecord
from maxwell.units import NS_PER_S
from support.clock import FakeClock

TODAY = 20_000
CALL = CallRecord(provider="p", model="m", operation="chat")


class ManualClock(FakeClock):
    """Starts at the beginning of `TODAY`."""

    def __init__(self):
        super().__init__(lambda: self.now_ns)
        self.now_ns = TODAY * DAY_S * NS_PER_S

    def advance(self, seconds):
        self.now_ns += round(seconds * NS_PER_S)


def cost(microusd):
    return Amount(0, microusd)


def request(number, amount, *, purse=0, call=CALL, **options):
    return Reserve(number, purse, amount, amount, call, **options)


def job_config(account="lab", **options):
    return ProcessConfig(name="job", account=account, command=("agent",), **options)


def job_entry(number=1, **options):
    return ProcessEntry(number, job_config(**options), SimpleNamespace(admission_credits=0))


def rows_of(replica):
    return {
        f"{field}/{key}": encode(value)
        for field, rows in asdict(replica).items()
        for key, value in rows.items()
    }


def funded_ledger(clock, *accounts):
    """Returns a ledger in which each account has 1,000 credits."""
    ledger = Ledger()
    ledger.daily_limits.clock = clock.monotonic_s
    for account in accounts:
        ledger.mint(1_000, line="budget")
        ledger.open_account(account)
        ledger.fund_account(account, 1_000)
    return ledger
