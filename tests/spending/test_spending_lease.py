"""A job leases its largest reservation, plus 30 s of its recent spending."""

import pytest

from maxwell.engine.drivers.model_calls.spending_lease import SpendingLease
from maxwell.records.call_approvals import SILENCE_S
from support.spending.parts import ManualClock, cost


class Job:
    """Has made `calls`, each given as the pause before it, the sum spent and the sum held."""

    def __init__(self, *calls):
        self.clock = ManualClock()
        self.lease = SpendingLease(self.clock.monotonic_ns)
        self.spent = 0
        for pause_s, spent, held in calls:
            self.clock.advance(pause_s)
            self.lease.on_call(cost(spent), cost(held))
            self.spent = spent

    def wanted(self, held=0, room=None, *, is_busy=False):
        size = self.lease.request(cost(self.spent), cost(held), (None, room), is_busy=is_busy)
        return size and size.cost_microusd


def steady_job(interval_s=1):
    return Job((0, 0, 50), (interval_s, 100, 50))


@pytest.mark.parametrize(
    ("calls", "size"),
    [
        pytest.param([], None, id="no call"),
        pytest.param([(0, 0, 50), (1, 0, 50)], None, id="nothing spent"),
        pytest.param([(0, 0, 50), (1, 100, 50)], 50 + 300, id="a burst counts as 10 s"),
        pytest.param([(0, 0, 50), (30, 100, 50)], 50 + 100, id="slow calls"),
        pytest.param([(0, 0, 50), (30.1, 100, 50)], None, id="old calls are forgotten"),
        pytest.param([(0, 0, 50), (1, 100, 70)], 90 + 300, id="growing calls"),
        pytest.param([(0, 0, 80), (1, 100, 50)], 80 + 300, id="shrinking calls"),
        pytest.param([(0, 100, 50), (1, 90, 50)], 50, id="refund"),
    ],
)
def test_size_follows_recent_calls(calls, size):
    assert Job(*calls).wanted() == size


@pytest.mark.parametrize(
    ("held", "room", "size"),
    [(200, None, 500), (0, 9_000, 350), (0, 450, 50 + 400 // 4), (10, 20, 30), (10, -5, 10)],
)
def test_size_covers_reservations_and_leaves_most_of_the_own_limit(held, room, size):
    assert steady_job().wanted(held, room) == size


@pytest.mark.parametrize(
    ("interval_s", "is_busy", "pause_s"),
    [(0.1, False, 2), (4, False, 12), (20, False, 30), (1, True, 30)],
)
def test_idle_job_gives_up_its_lease(interval_s, is_busy, pause_s):
    job = steady_job(interval_s)
    job.lease.renew(cost(200))
    job.clock.advance(pause_s)
    assert job.wanted(is_busy=is_busy)
    job.clock.advance(0.001)
    assert job.wanted(is_busy=is_busy) is None
    assert job.lease.ceiling is None


@pytest.mark.parametrize(
    ("left", "wanted", "kept"), [(900, 350, 350), (200, 200, 200), (199, 350, 199)]
)
def test_lease_shrinks_at_once_and_is_refilled_when_half_used(left, wanted, kept):
    job = steady_job()
    job.lease.renew(cost(job.spent + left))
    assert job.wanted() == wanted
    assert job.lease.ceiling == cost(job.spent + kept)


def test_lease_expires_before_the_payer_can_write_it_off():
    job = steady_job()
    job.wanted()
    job.clock.advance(SILENCE_S - 1)
    job.lease.renew(cost(450))
    assert job.lease.covers(cost(450))
    assert not job.lease.covers(cost(451))
    job.clock.advance(1)
    assert not job.lease.covers(cost(0))


def test_refused_lease_covers_nothing():
    job = steady_job()
    job.wanted()
    job.lease.renew(None)
    assert not job.lease.covers(cost(0))
