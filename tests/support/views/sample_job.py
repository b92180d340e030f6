"""A sample status of a job, for the tests of views."""

from maxwell.records.api.models import Process

JOB = Process(
    name="eval-1",
    pid=1,
    account="default",
    state="blocked",
    kind="command",
    what="agent",
    submitted_at="",
    age_ms=9_000,
    balance_credits=0,
    paid_credits=0,
    earned_credits=0,
    energy_uj=0,
    power_mw=0,
    bid_ppm=0,
    price_ppm=0,
    memory_bytes=0,
)
