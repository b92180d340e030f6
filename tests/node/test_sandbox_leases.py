"""A remote job's sandboxes have leases of their own, which end with the job's bill."""

from contextlib import closing

import pytest

from maxwell.node.rpc.batch_messages import Bill, ReportCalls, Reserve, Settle
from maxwell.records.api.daily_usage import Used
from maxwell.records.call_approvals import CallReport, CallUsage, Renewal
from maxwell.records.energy_cost_pair import Amount
from support.money_services import J, MoneyServices

LEASE = Amount(2 * J, 500)
CALL = CallUsage(calls=1, cost_microusd=100, credits=J)


@pytest.mark.parametrize("is_lost", [False, True])
def test_bill_ends_the_leases_of_a_job_and_its_sandbox(tmp_path, is_lost):
    with closing(MoneyServices(tmp_path, 100 * J)) as services:
        handle = services.reservations.handle

        def answers(reports):
            return services.reservations.approve(ReportCalls(list(reports))).answers

        (share,) = handle(Reserve("default", J)).credits
        parts = share, f"{share}/7"
        leased = answers(CallReport(part, 1, used=CALL, lease=LEASE) for part in parts)
        assert [one.lease for one in leased] == [LEASE, LEASE]
        assert services.balance == (100 - 1 - 2 - 4) * J
        assert answers(Renewal(part, 1) for part in parts) == [True, True]
        assert answers([Renewal(share, 2)]) == [False]

        used = Used(ended=1, model_calls=3, model_cost_microusd=300)
        handle(Settle([Bill(share, 0) if is_lost else Bill(share, 0, used, 3 * J)]))
        assert services.balance == (100 - (6 if is_lost else 3)) * J
        assert services.ledger.daily_limits.held_remotely["default"] == 0
        assert answers(Renewal(part, 1) for part in parts) == [False, False]
