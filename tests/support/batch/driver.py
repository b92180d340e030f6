"""Drives the batch core as a node does, without processes or a database."""

from pathlib import Path

from msgspec.structs import replace

from maxwell.batch.core.batch import Batch
from maxwell.batch.core.cursor import BatchCursor
from maxwell.batch.core.rerun_plan import NextRun, RunRequest
from maxwell.batch.core.template import BatchTemplate, step_values
from maxwell.batch.core.total import Spending
from maxwell.config import ProcessConfig
from maxwell.config.tasks import TaskTemplate
from maxwell.records.api.models import Process
from maxwell.records.model_bill import ModelBill, total

CENT = 10_000
_AMOUNTS = (
    "age_ms balance_credits paid_credits earned_credits energy_uj power_mw bid_ppm price_ppm "
    "memory_bytes"
)
SOLVED = Process(
    name="b-1",
    pid=1,
    account="default",
    state="dead",
    kind="command",
    what="agent",
    submitted_at="",
    outcome="finished",
    cause="exited",
    exit_code=0,
    **dict.fromkeys(_AMOUNTS.split(), 0),
)
WRONG = replace(SOLVED, exit_code=1)
LOST = replace(SOLVED, outcome="lost", cause="node_lost", exit_code=None, node="b")


class MemoryResults:
    """`TaskResults` in dictionaries."""

    def __init__(self):
        self.results = {}
        self.provisional_results = {}
        self.charged = {}

    def is_recorded(self):
        return True

    def get(self, index):
        return self.results.get(index)

    def all(self):
        return dict(sorted(self.results.items()))

    def set(self, index, result):
        self.results[index] = result

    def set_all(self, results):
        self.results.update(results)

    def name(self, index):
        return f"t{index}"

    def provisional(self, index):
        return self.provisional_results.get(index)

    def set_provisional(self, index, result):
        self.provisional_results[index] = result

    def all_provisional(self):
        return [(index, result) for index, result in self.provisional_results.items() if result]

    def charges(self, index):
        return self.charged.get(index, {})


def new_batch(count, *, total=None, spend_max=None, parallel=1, **options):
    config = ProcessConfig(
        name="b",
        account="default",
        command=("agent",),
        count=count,
        parallel=parallel,
        total_spend_max_microusd=total,
        spend_max_microusd=spend_max or total,
        **options,
    )
    template = BatchTemplate(config, Path("/"), 0.0, tasks=TaskTemplate(["id"]))
    return Batch(template, BatchCursor.for_steps(step_values(config)), MemoryResults())


def billed(exited, cost_microusd=CENT, calls=1, **bill):
    """Adds model calls to a job's status."""
    model = ModelBill(provider="p", model="m", calls=calls, cost_microusd=cost_microusd, **bill)
    return replace(exited, models=(model,))


def spending(batch):
    return Spending(total(batch.cursor.models).cost_microusd)


def run(batch, *exits):
    """Runs one attempt for each status in turn, and returns their tasks."""
    indexes = []
    for exited in exits:
        assert batch.has_next
        assert batch.total_has_room(spending(batch))
        indexes.append(batch.start_attempt(spending(batch)))
        batch.end_attempt(indexes[-1], exited)
    return indexes


def planned(batch, command="retry", **request):
    assert not batch.has_work
    wanted = RunRequest(command, **request)
    return NextRun(batch.config, batch.cursor, batch.results, wanted, batch.template.tasks.vary)


def retried(batch, **request):
    return Batch(batch.template, planned(batch, **request).start(), batch.results)


def resumed(batch, **request):
    return retried(batch, command="resume", **request)


def outcomes(batch):
    indexes = range(1, batch.config.count + 1)
    return [batch.cursor.current(index, batch.result(index)).outcome for index in indexes]


def history(batch, index):
    return [(attempt.step, attempt.verdict) for attempt in batch.result(index).history]
