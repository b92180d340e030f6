"""Runs a test as a scenario of the simulation, under all of its invariants."""

import inspect

from support.simulation.recovery import close_books, recover, settle
from support.simulation.world import World, attempted


def simulated(test):
    """Makes a pytest function of an async test whose first parameter is the `World`.

    Afterwards, all faults end, the remaining jobs are killed, and every bill is checked. A failed
    test prints its trace.
    """

    async def scenario(world, arguments):
        await test(world, **arguments)
        await recover(world)
        for job in world.jobs.values():
            await attempted(world.kill(job, world.survivors[0] if job.home.is_destroyed else None))
        await settle(world)
        await close_books(world)

    def run(**arguments):
        world = World()
        try:
            world.run(lambda world: scenario(world, arguments))
        except BaseException:
            print("\n".join(world.trace))  # noqa: T201
            raise

    signature = inspect.signature(test)
    run.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
    run.__name__, run.__module__, run.__doc__ = test.__name__, test.__module__, test.__doc__
    return run
