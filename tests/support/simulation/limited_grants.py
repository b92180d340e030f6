"""Grants whose limits allow an exact number of calls."""

from maxwell.market.grants.token import Terms, narrow
from maxwell.records.energy_cost_pair import Amount
from support.simulation.machine.programs import Call
from support.simulation.money import dollars, limit_lab
from support.simulation.world import J

PRICE = Amount(J, 10_000)
CALL = Call(PRICE, PRICE, 0.05)
LIMITS = ("grant", "sub-grant", "grant energy", "sub-grant energy", "daily")


async def limited_token(home, limit, calls):
    """Returns a token for which one of `LIMITS` allows this many calls."""
    microusd = calls * PRICE.cost_microusd
    energy = f"{calls if limit == 'grant energy' else 500} J"
    spend_max = dollars(microusd) if limit == "grant" else "9 USD"
    grant = await home.world.make_grant(home, energy, account="lab", spend_max=spend_max)
    if limit == "daily":
        await limit_lab(home, microusd)
    if limit == "sub-grant":
        return narrow(grant.token, Terms(cost_microusd=microusd))
    if limit == "sub-grant energy":
        return narrow(grant.token, Terms(energy_uj=calls * J))
    return grant.token


def invoiced_calls(world):
    return sum(key.invoice.cost_microusd for key in world.keys) // PRICE.cost_microusd
