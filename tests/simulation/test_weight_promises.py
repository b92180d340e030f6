"""The weights of judged batches only delay, and only the batches that they are meant for.

Each test runs one scenario twice, with `verdict_weights` at its default and `off`. The figures come
from what the simulated programs did, and not from the policy's own records.
"""

import asyncio
from collections import Counter
from functools import partial

import pytest

from maxwell.records.energy_cost_pair import Amount
from maxwell.records.task_results import TaskList
from support.simulation.machine.programs import Call, Compute, Script
from support.simulation.rivals import submit_judged
from support.simulation.scenario import simulated
from support.simulation.steps import drain, funded_cluster
from support.simulation.world import J

pytestmark = pytest.mark.slow

OFF = {"verdict_weights": "off"}
SCARCE = {
    "rate_limit": {},
    "model_power": {"model_power": "40 W"},
    "cpu": {},
    "dollars": {},
}
"""The node's settings for each resource."""
CALLS = ("rate_limit", "model_power")


def cases(resources, *in_cluster):
    """Runs a test on a node for each resource, and in a cluster, which is slow, for a few."""
    on_node = [(resource, "node") for resource in resources]
    return pytest.mark.parametrize(("resource", "place"), [*on_node, *in_cluster])


def step(resource, size=1):
    if resource == "cpu":
        return Compute(0.1 * size)
    price = Amount(size * 4 * J, size * 1_000)
    return Call(price, price, 0.2, slots=2 if resource == "rate_limit" else 0)


def good(resource, count):
    """Solves nine tasks in ten, with two steps each."""
    steps = (step(resource),) * 2
    return [Script(steps, (int(index % 10 == 5),)) for index in range(count)]


def poor(resource, count):
    """Solves one task in ten, with four steps each."""
    steps = (step(resource, size=2),) * 4
    return [Script(steps, (int(index % 10 != 5),)) for index in range(count)]


class Arena:
    """Nodes on which a resource is scarce."""

    def __init__(self, world, nodes, place):
        self.world, self.nodes, self.home = world, nodes, nodes[0]
        self._kind = "command" if place == "node" else "carried"

    async def submit(self, name, scripts, **options):
        options = {"kind": self._kind, "parallel": 6} | options
        return await submit_judged(self.world, self.home, name, scripts, **options)

    async def verdicts(self, batch):
        await self.world.wait(batch)
        tasks = await self.home.client.tasks(batch.name)
        return [(task.result.score, task.result.attempts) for task in tasks]

    async def calls_after_verdicts(self, *batches):
        """Counts each batch's calls for a while, once the judges have told the batches apart."""
        await asyncio.sleep(25)
        before = [calls(batch) for batch in batches]
        await asyncio.sleep(25)
        made = [calls(batch) - earlier for batch, earlier in zip(batches, before, strict=True)]
        for batch in batches:
            assert (await self.world.status(batch)).batch.queued, f"{batch} has run out of work"
        return made


def run(scenario, resource, place="node", **settings):
    """Returns the result of a scenario, which takes an `Arena`."""
    results = []

    @simulated
    async def in_world(world):
        names = "a" if place == "node" else "ab"
        terms = SCARCE[resource] | settings | {"is_member": place != "node"}
        if place != "node":  # With one core, a node claims jobs too slowly to reach any limit.
            terms["cells"] = 8
        nodes = await funded_cluster(world, names, **terms)
        if place == "drained home":
            await drain(nodes[0])
        results.append(await scenario(Arena(world, nodes, place)))

    in_world()
    return results[0]


def attempts(batch):
    return [attempt for job in batch.members.values() for attempt in job.attempts]


def calls(batch):
    return sum(len(attempt.calls) for attempt in attempts(batch))


def expected_verdicts(scripts):
    return [("unsolved" if script.exit_codes[0] else "solved", 1) for script in scripts]


@cases(SCARCE, ("rate_limit", "cluster"), ("dollars", "cluster"))
def test_verdicts_are_the_same(resource, place):
    work = {"good": good(resource, 60), "poor": poor(resource, 24)}

    async def scenario(arena):
        terms = {}
        if resource == "dollars":  # The work costs 0.312 USD.
            await arena.world.open_account(arena.home, "lab", 20_000 * J, spend_max="0.33 USD/day")
            terms = {"account": "lab"}
        batches = [await arena.submit(name, scripts, **terms) for name, scripts in work.items()]
        return [await arena.verdicts(batch) for batch in batches]

    expected = list(map(expected_verdicts, work.values()))
    assert run(scenario, resource, place, **OFF) == expected
    assert run(scenario, resource, place) == expected


@cases([*CALLS, "cpu"], ("model_power", "drained home"))
def test_verdicts_are_the_same_under_a_tight_timeout(resource, place):
    """A task waits far longer for its calls than its timeout, whose clock must stop meanwhile."""
    work = poor(resource, 24)

    async def scenario(arena, **terms):
        await arena.submit("good", good(resource, 120))
        batch = await arena.submit("poor", work, **terms)
        verdicts = await arena.verdicts(batch)
        ages_ms = [(await arena.world.status(job)).age_ms for job in batch.members.values()]
        return verdicts, max(ages_ms)

    timeout_ms = 2_000
    if resource == "cpu":  # The wait for a core counts, so allow a quarter more than is needed.
        timeout_ms = run(scenario, resource, place, **OFF)[1] * 5 // 4
    limited = partial(scenario, deadline=f"{timeout_ms} ms")
    assert run(limited, resource, place, **OFF)[0] == expected_verdicts(work)
    assert run(limited, resource, place)[0] == expected_verdicts(work)


def test_no_variant_is_favoured():
    """One variant solves every task and the other none, with the same calls."""
    steps = (step("rate_limit"),) * 4
    models = ["right", "wrong"]
    rows = [[str(task), model] for task in range(100) for model in models]
    scripts = [Script(steps, (models.index(model),)) for _, model in rows]
    tasks = TaskList(["id", "model"], rows, vary={"model": models})

    async def scenario(arena):
        await arena.submit("good", good("rate_limit", 400))
        batch = await arena.submit("varied", scripts, count=None, tasks=tasks)
        await asyncio.sleep(45)
        made = Counter()
        for index, job in batch.members.items():
            made[rows[index - 1][1]] += sum(len(attempt.calls) for attempt in job.attempts)
        return sorted(batch.members), made, (await arena.world.status(batch)).batch.standing

    started, made, standing = run(scenario, "rate_limit")
    assert standing.leader == "good"
    assert started == list(range(1, len(started) + 1))
    assert 12 < len(started) < len(rows)
    assert abs(made["right"] - made["wrong"]) <= 2 * len(steps)


@cases(CALLS, ("rate_limit", "drained home"))
def test_work_without_a_judge_keeps_its_share(resource, place):
    """The three batches make calls of one size, so that counts compare their shares.

    Each job bids, so the plain batch even gains when the poor one starts fewer.
    """
    wrong = [Script((step(resource),) * 4, (1,))] * 200

    async def scenario(arena):
        return await arena.calls_after_verdicts(
            await arena.submit("good", good(resource, 500)),
            await arena.submit("poor", wrong),
            await arena.submit("plain", wrong, judge=None),
        )

    good_off, poor_off, plain_off = run(scenario, resource, place, **OFF)
    good_on, poor_on, plain_on = run(scenario, resource, place)
    assert plain_on >= plain_off
    assert good_on > 1.25 * good_off
    assert 0 < poor_on < poor_off / 2


@pytest.mark.parametrize(
    ("option", "place"), [("bid_ppm", "node"), ("urgency", "node"), ("urgency", "drained home")]
)
def test_bid_and_urgency_override_the_weight(option, place):
    """The urgency is the default one, so it does nothing else."""
    override = {option: {"bid_ppm": 1_000_000, "urgency": 0.5}[option]}

    async def scenario(arena):
        return await arena.calls_after_verdicts(
            await arena.submit("good", good("rate_limit", 400)),
            await arena.submit("poor", poor("rate_limit", 200), **override),
        )

    _, without_weights = run(scenario, "rate_limit", place, **OFF)
    _, with_weights = run(scenario, "rate_limit", place)
    assert with_weights == pytest.approx(without_weights, rel=0.15)
    assert with_weights > 0


@pytest.mark.parametrize("payer", ["account", "grant"])
def test_judge_that_accepts_everything_takes_nothing_from_another_payer(payer):
    accepted = [Script((step("rate_limit"),) * 2)] * 400

    async def scenario(arena):
        terms = []
        for name in ("honest", "greedy"):
            if payer == "grant":
                terms.append({"grant": await arena.world.make_grant(arena.home, "20 kJ")})
            else:
                await arena.world.open_account(arena.home, name, 20_000 * J)
                terms.append({"account": name})
        honest = await arena.submit("honest", poor("rate_limit", 200), **terms[0])
        greedy = await arena.submit("greedy", accepted, **terms[1])
        made, _ = await arena.calls_after_verdicts(honest, greedy)
        return made, await arena.world.status(honest)

    without_weights, _ = run(scenario, "rate_limit", **OFF)
    by_default, status = run(scenario, "rate_limit")
    assert by_default == pytest.approx(without_weights, rel=0.1)
    assert status.batch.standing is None

    enabled, status = run(scenario, "rate_limit", verdict_weights="node")
    assert 0 < enabled < without_weights / 2
    assert status.batch.standing.weight_ppm < 10**6
    assert "greedy" not in repr(status)


@cases(SCARCE, ("dollars", "cluster"))
def test_batch_that_runs_alone_is_no_slower(resource, place):
    """It solves nothing, which would give it the least weight beside a rival."""
    work = [Script((step(resource),) * 3, (1,))] * 30

    async def scenario(arena):
        await arena.world.open_account(arena.home, "lab", 20_000 * J, spend_max="0.1 USD/day")
        started_s = arena.world.loop.time()
        batch = await arena.submit("alone", work, account="lab")
        while (status := await arena.world.status(batch)).outcome is None:
            assert status.batch.standing is None
            await asyncio.sleep(0.1)
        assert status.batch.score_counts["unsolved"] == len(work)
        return arena.world.loop.time() - started_s

    assert run(scenario, resource, place) <= 1.02 * run(scenario, resource, place, **OFF)
