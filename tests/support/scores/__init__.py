"""A batch's score equals that of a plain loop, whatever goes wrong on the way.

A seed draws a `scenario`: a batch, the changes that its user makes, and faults. `user` types the
commands, follows the hints that they print, and compares Maxwell's reports with `reference`.
`programs` decides what each agent and judge does, and counts the agents that finish. None of these
four imports Maxwell.

The commands go to one of two kinds of machine. `simulated` connects the real CLI to a node of
`support.simulation`, in one process and in virtual time. `real` uses processes and a mock provider.

No `kill` or `crash` strikes between an agent's exit and the commit that records it, because no
system could tell that agent from one that was interrupted. Only simulated nodes are overloaded,
freeze agents and cut replies. In a cluster, faults strike only the batch's home, and no output is
lost.

A failed test prints its scenario and transcript. To repeat seed 123:

    pytest -m '' 'tests/scores/test_seeds.py::test_simulated_node[123]'
"""
