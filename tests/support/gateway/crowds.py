"""Crowds of agents that meet a rate limit in virtual time."""

from random import Random

from support.virtual_crowd import Agent


def growing(count, steps=8, **options):
    """Returns agents whose prompts grow, like recorded ones."""
    rng, agents = Random(1), []
    for _ in range(count):
        sizes = [1_500]
        for _ in range(steps - 1):
            sizes.append(sizes[-1] + int(rng.expovariate(1 / 1_200)))
        agents.append(Agent([(n, int(rng.expovariate(1 / 150))) for n in sizes], **options))
    return agents


def endless(count, tokens=2_000, **options):
    return [Agent([(tokens, 6)] * 5_000, tool_s=0, **options) for _ in range(count)]


def calls(agents):
    return sum(agent.step for agent in agents)


def waits(agents):
    return [wait_s for agent in agents for wait_s in agent.waits_s]
