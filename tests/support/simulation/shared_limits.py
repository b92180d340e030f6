"""Sets up jobs that share a grant, a daily limit or a batch's total."""

from maxwell.records.energy_cost_pair import Amount
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.steps import funded_cluster
from support.simulation.world import J

CALL_S = 5


def stated(microusd, duration_s=CALL_S):
    return Call(Amount(0, 500), Amount(0, microusd), duration_s)


async def payer(world, limit, dollars, *, is_member=False):
    """Starts a node, and returns it with the options of jobs that share a limit."""
    (node,) = await funded_cluster(world, "a", is_member=is_member)
    options = {"kind": "command", "funds": "1 J"}
    if limit == "grant":
        grant = await world.make_grant(node, "50 kJ", spend_max=f"{dollars} USD")
        return node, options | {"grant": grant}
    if limit == "daily":
        await world.open_account(node, "lab", 50_000 * J, spend_max=f"{dollars} USD/day")
    else:  # The same number of shares, in joules.
        await world.open_account(node, "lab", int(dollars * 16 * J))
    return node, options | {"account": "lab"}


async def batch_of(world, node, count, *steps, **options):
    script = Script((Sleep(1), *steps))
    return await world.submit(node, "j", script, count=count, parallel=count, **options)


def granted(*jobs):
    members = [one for job in jobs for one in (job.members.values() if job.is_batch else [job])]
    return [amount for job in members for attempt in job.attempts for amount in attempt.granted]
