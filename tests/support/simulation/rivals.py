"""Batches that compete for one resource, with a judge that accepts the exit code 0."""

from support.simulation.jobs import PROVIDER_KEY
from support.simulation.tasks import BATCH_VARIABLE


def define_judged(world, node, name, scripts, *, kind="command", **options):
    """Returns a batch with one task for each script. `judge=None` omits the judge."""
    terms = {
        "count": len(scripts),
        "parallel": len(scripts),
        "judge": "simulated-judge",
        "env": PROVIDER_KEY | {BATCH_VARIABLE: name},
    }
    terms = {key: value for key, value in (terms | options).items() if value is not None}
    batch = world.define(node, name, None, kind=kind, **terms)
    batch.scripts = dict(enumerate(scripts, start=1))
    return batch


async def submit_judged(world, node, name, scripts, **options):
    """Submits the batch of `define_judged`."""
    return await world.send(define_judged(world, node, name, scripts, **options))
