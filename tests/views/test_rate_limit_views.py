"""Describes held calls in lists, bills, spans and metrics."""

from msgspec.structs import replace

from maxwell.batch.active_usage import with_active_usage
from maxwell.batch.views.summary import (
    bill_text,
    exit_status_text,
    explain_batch,
    process_lines,
    short_bill,
)
from maxwell.records.api.models import BatchProgress
from maxwell.records.call_list import CallMerger, ModelCall, call_of_event
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.model_bill import (
    CallRecord,
    CallStep,
    ModelBill,
    labelled_cost,
    omission_label,
)
from maxwell.records.rate_limits import CallWait, RateLimit
from maxwell.views.call_spans import Caller, call_span
from maxwell.views.call_table import call_cells
from maxwell.views.node_metrics import _rate_limit_metrics
from maxwell.views.status_text import wait_notices
from support.views.sample_job import JOB

LIMIT = RateLimit(
    provider="openai",
    model="m\x1b[2J\n",
    binding="tokens",
    capacity=30_000,
    source="headers",
    waiting_calls=3,
    longest_wait_ms=4_000,
    price_ppm=2_000_000,
)
NAMED = r"openai's limit on tokens for m\x1b[2J\n (30,000 per minute, from its headers)"
PROGRESS = BatchProgress(
    count=3, parallel=3, queued=0, active=2, succeeded=0, failed=1, cancelled=0, failed_indexes=(3,)
)
BATCH = replace(JOB, name="eval", batch=PROGRESS)


def waiting(name, waited_ms, limit=LIMIT):
    wait = CallWait(calls=1, waited_ms=waited_ms, bid_ppm=1_000_000, limit=limit)
    return replace(JOB, name=name, call_wait=wait)


def test_batch_stands_for_its_waiting_jobs():
    listed = with_active_usage([BATCH, waiting("eval-1", 2_000), waiting("eval-2", 4_000)])
    (notice,) = wait_notices(listed).values()
    assert (
        notice == f"eval is waiting for {NAMED}: 3 calls queued, the oldest for 4.0 s, price 2.000"
    )
    text = explain_batch(listed[0])
    assert f"2 model calls are waiting. The oldest has waited 4.0 s for {NAMED}." in text


def test_batch_stands_for_no_other_job():
    names = ("eval", "eval-4", "eval-final")  # The batch has three jobs.
    batch, *others = (waiting(name, 4_000) for name in names)
    (notice,) = wait_notices([replace(batch, batch=PROGRESS), *others]).values()
    assert notice.startswith("eval and 2 more are waiting")


def test_batch_of_a_grant_stands_for_its_jobs():
    listed = with_active_usage([replace(BATCH, name="eval@ab12"), waiting("eval-1@ab12", 4_000)])
    (notice,) = wait_notices(listed).values()
    assert notice.startswith("eval@ab12 is waiting")


def test_short_waits_give_no_notice_and_no_wait_gives_no_column():
    assert wait_notices([waiting("a", 50, replace(LIMIT, longest_wait_ms=50))]) == {}
    assert "call wait" not in process_lines([JOB], None)[0]
    assert "call wait" in process_lines([waiting("a", 50)], None)[0]


def test_only_failures_are_reported_with_the_last_error():
    models = (ModelBill(provider="openai", model="m", error="429 insufficient_quota"),)
    ended = replace(JOB, outcome="finished", exit_code=0, models=models)
    assert "429" not in exit_status_text(ended)
    for failed in (replace(ended, exit_code=1), replace(BATCH, models=models)):
        assert exit_status_text(failed).endswith("; last model error: 429 insufficient_quota")


def test_declined_attempt_is_not_listed():
    events = [
        {"step": "reserved", "number": 1},
        {"step": "settled", "number": 1, "is_deferred": True, "failed": True},
        {"step": "refused", "is_deferred": True, "retries": 1, "error": "waited 5 s"},
    ]
    merger = CallMerger()
    (call,) = [call for event in events for call in merger.add(1, call_of_event(event))]
    assert merger.finish() == []
    assert call_cells(call)[-1] == "told to retry (HTTP 429): waited 5 s, 1 retry"


def test_notes_show_the_price_and_the_lost_cache():
    paid = ModelCall(delayed_by="slots", price_ppm=2_000_000, premium_credits=1_000)
    notes = call_cells(replace(paid, recomputed_tokens=4_000, recomputed_microusd=6_000))[-1]
    assert notes.startswith("waited for a free slot, premium 1.00 mJ at price 2.000, ")
    assert "lost the cache of 4,000 tokens (0.006" in notes


def test_span_of_a_call_that_could_not_wait():
    call = CallRecord(provider="p", model="m", is_deferred=True, delayed_by="power", error="text")
    span = call_span(Caller("job", "a", "n", 1), CallStep("refused", 0, 0, call, NOTHING), 1)
    assert span.attributes["error.type"] == "rate_limited"
    assert span.attributes["maxwell.delayed_by"] == "power"
    assert "text" not in span.attributes.values()


def test_metrics_merge_the_limits_of_two_keys():
    lines = _rate_limit_metrics([LIMIT, replace(LIMIT, longest_wait_ms=5_000)])
    samples = [line.rpartition(" ") for line in lines if not line.startswith("#")]
    assert [value for _, _, value in samples] == ["60000", "6", "5.000", "2.000000"]
    assert all(line.isprintable() for line in lines)


def test_every_summary_names_the_fees_that_its_bill_omits():
    source = labelled_cost("own table", [omission_label("any fees for file_search")])
    models = (ModelBill(provider="openai", model="m", calls=1, cost_source=source),)
    job, batch = replace(JOB, models=models), replace(BATCH, models=models)
    for text in (short_bill(job)[1], short_bill(batch)[1], bill_text(job), explain_batch(batch)):
        assert "at least 0.00 USD" in text
        assert text.count("not counted: any fees for file_search") == 1
