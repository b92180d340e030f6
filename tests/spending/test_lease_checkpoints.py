"""The cluster's copy of a job's usage includes its lease, so a restart cannot spend it twice."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from maxwell.node.services.usage_checkpoints import INTERVAL_NS, TOKENS_INTERVAL_NS, Checkpoints
from maxwell.records.exit_status import ExitStatus
from maxwell.records.model_bill import ModelBill
from support.spending.parts import ManualClock, cost, funded_ledger, job_entry

TOTAL = 9_000


def ignore(*_arguments, **_options):
    pass


def bill(model, microusd):
    return ModelBill(provider="p", model=model, calls=1, cost_microusd=microusd)


class Job:
    """Has spent 30 micro-dollars, and has 100 more in its lease. Its node stores nothing itself."""

    def __init__(self, *, replicates_usage=True, home_account="lab", **options):
        self.entry = job_entry(home_node="a", home_account=home_account, **options)
        self.entry.job = replace(self.entry.job, epoch=1, replicates_usage=replicates_usage)
        self.entry.call_status.remote_total_microusd = TOTAL
        self.entry.bill.models = bill("small", 10), bill("large", 20)
        self.clock = SimpleNamespace(elapsed_ns=0)
        engine = SimpleNamespace(
            clock=self.clock,
            economy=SimpleNamespace(ledger=funded_ledger(ManualClock(), "lab")),
            model=SimpleNamespace(core_power_mw=0),
            commit=lambda: True,
        )
        database = SimpleNamespace(save_process=ignore, save_process_later=ignore)
        self.sent = []
        self.unused = cost(100)
        self.checkpoints = Checkpoints(engine, database, self.sent.append, None, Path())
        self.checkpoints.unused_lease = lambda _job: self.unused

    def reserve(self, microusd=0):
        self.entry.bill.models += (bill("large", microusd),)
        self.checkpoints.save(self.entry, is_reservation=True)

    def lease(self, unused):
        self.unused = unused
        self.checkpoints.on_lease(self.entry)

    @property
    def stored(self):
        return [sum(model.cost_microusd for model in one.usage.models) for one in self.sent]


@pytest.mark.parametrize(("unused", "extra"), [(cost(100), 100), (cost(0), 0), (None, 0)])
def test_lease_counts_as_an_unconfirmed_call_of_the_main_model(unused, extra):
    job = Job()
    job.unused = unused
    job.reserve()
    models = job.sent[0].usage.models
    unconfirmed = {one.model: (one.unconfirmed_microusd, one.reserve_charged) for one in models}
    assert unconfirmed == {"small": (0, 0), "large": (extra, bool(extra))}


def test_job_without_a_call_has_no_model_to_charge():
    job = Job()
    job.entry.bill.models = ()
    job.checkpoints.start(job.entry)
    assert job.stored == [0]


def test_only_a_call_beyond_the_stored_lease_needs_a_checkpoint():
    job = Job()
    job.reserve()
    job.unused = cost(0)
    job.reserve(100)
    assert job.stored == [130]
    job.reserve(1)
    assert job.stored == [130, 131]


def test_changes_of_the_lease_are_stored_between_the_first_call_and_the_exit():
    job = Job()
    job.lease(cost(100))
    assert job.stored == []
    job.reserve()
    for unused in (cost(100), cost(200), None):
        job.lease(unused)
    job.entry.exit_status = ExitStatus("killed", "kill_requested", "")
    job.lease(cost(300))
    assert job.stored == [130, 230, 30]


@pytest.mark.parametrize(
    ("options", "is_stored"),
    [
        ({}, False),
        ({"spend_max_microusd": TOTAL}, False),
        ({"spend_max_microusd": 500}, True),
        ({"spend_max_microusd": 500, "replicates_usage": False}, False),
        ({"energy_max_uj": 500, "funds_uj": 1}, True),
    ],
)
def test_task_stores_its_lease_only_to_keep_its_own_limit(options, is_stored):
    job = Job(cluster_batch="b", **options)
    job.reserve()
    job.lease(cost(200))
    assert (230 in job.stored) == is_stored


def test_task_without_a_limit_is_stored_rarely_and_when_its_lease_ends():
    job = Job(cluster_batch="b")
    job.reserve()
    job.clock.elapsed_ns = INTERVAL_NS + TOKENS_INTERVAL_NS - 1
    job.reserve(500)
    job.clock.elapsed_ns += 1
    job.reserve(1)
    job.lease(None)
    assert job.stored == [130, 631, 531]


@pytest.mark.parametrize("home_account", ["lab", ""])
def test_call_waits_for_its_checkpoint_but_a_new_lease_does_not(home_account):
    job = Job(home_account=home_account)
    job.reserve()
    assert not job.checkpoints.is_committed(job.entry)
    job.checkpoints.confirm(job.entry.number, 1)
    job.lease(cost(200))
    assert job.checkpoints.is_committed(job.entry)
    assert [one.awaits_ledger for one in job.sent] == [not home_account, False]
    job.reserve(150)
    assert not job.checkpoints.is_committed(job.entry)


@pytest.mark.parametrize("is_covered", [False, True])
@pytest.mark.parametrize(
    ("options", "is_reservation", "waits"),
    [
        ({}, False, False),
        ({"replicates_usage": False, "cluster_batch": "eval"}, True, False),
        # Its payer stores the cost for the account, but only the job's row has the job's bill.
        ({"replicates_usage": False}, True, True),
        ({"replicates_usage": False, "cluster_batch": "eval", "home_account": ""}, True, True),
        ({"cluster_batch": "eval"}, True, True),
    ],
)
def test_call_waits_unless_its_payer_has_the_bill(is_covered, options, is_reservation, waits):
    job = Job(**options)
    if is_covered:
        job.checkpoints.save(job.entry, is_reservation=False)
    job.checkpoints.save(job.entry, is_reservation=is_reservation)
    assert job.checkpoints.is_committed(job.entry) != waits


@pytest.mark.parametrize("replicates_usage", [False, True])
def test_job_without_a_node_lease_is_stored_only_on_request(replicates_usage):
    job = Job(replicates_usage=replicates_usage, spend_max_microusd=500)
    job.entry.job = replace(job.entry.job, epoch=0)
    job.reserve()
    assert bool(job.sent) == replicates_usage
