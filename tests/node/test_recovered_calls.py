"""After a crash, a reservation goes on the bill of the job whose call was in flight."""

from types import SimpleNamespace

from maxwell.config import ProcessConfig
from maxwell.market.ledger import Ledger
from maxwell.node.storage.recovery import _charge_calls_in_flight
from maxwell.records.model_bill import ModelBill


def test_unpaid_remainder_of_a_settled_call_takes_no_other_reservation():
    ledger, leases, rows = Ledger(), {}, {}
    ledger.mint(2_000, line="power")
    bills = {
        "overran": ModelBill(provider="p", model="m", energy_uj=507),
        "calling": ModelBill(provider="p", model="m", energy_uj=90, unconfirmed_uj=90),
    }
    for pid, (name, bill) in enumerate(bills.items(), start=1):
        ledger.open_account(name)
        ledger.fund_account(name, 1_000)
        ledger.lease(pid, name, 10)
        leases[pid] = SimpleNamespace(number=pid, lease=ledger.open_lease(pid))
        rows[pid] = SimpleNamespace(config=ProcessConfig(name=name, account=name), models=(bill,))
    ledger.hold_call("overran", 500)
    ledger.settle_call("overran", 500, 500, process=1)
    ledger.hold_call("calling", 90)

    _charge_calls_in_flight(ledger, leases, rows)

    assert [ledger.statement(pid).requests for pid in leases] == [500, 90]
