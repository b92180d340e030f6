"""A sample status of a batch, for the tests of views."""

from msgspec.structs import replace

from maxwell.records.api.models import BatchProgress
from maxwell.records.model_bill import ModelBill
from support.views.sample_job import JOB


def batch(spent_microusd=0, **progress):
    """Returns a status without scores, like those of releases up to 0.4.0."""
    counts = dict.fromkeys(("queued", "active", "succeeded", "failed", "cancelled"), 0)
    models = (ModelBill(provider="openai", model="m", cost_microusd=spent_microusd),)
    progress = BatchProgress(count=100, parallel=2, **counts | progress)
    return replace(JOB, name="eval", age_ms=10_000, models=models, batch=progress)
