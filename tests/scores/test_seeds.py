"""Runs seeds on each kind of machine. CI runs a few, and `make test-slow` the others."""

import pytest

from conformance.deployment import deploy
from scores.program_server import serving_programs
from scores.programs import Programs
from scores.real import NodeMachine, StandaloneMachine
from scores.scenario import draw
from scores.simulated import simulated_machine
from scores.transcript import note
from scores.user import User
from support.provider import serving


def seeds(numbers, *, default=(), extended=()):
    """Runs a test with each of `numbers` as its seed. Those in neither tier are `slow`."""
    marks = dict.fromkeys(numbers, pytest.mark.slow)
    marks |= dict.fromkeys(extended, pytest.mark.extended)
    marks |= dict.fromkeys(default, ())
    return pytest.mark.parametrize("seed", [pytest.param(n, marks=marks[n]) for n in marks])


@pytest.fixture
def scenario(seed):
    drawn = draw(seed)
    note(drawn)
    return drawn


@pytest.fixture
def server(scenario, tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    with serving_programs(Programs(scenario)) as server:
        yield server


@seeds(range(1, 501), default=range(1, 5), extended=range(5, 21))
def test_simulated_node(scenario):
    programs = Programs(scenario)
    with simulated_machine(scenario.seed, programs) as machine:
        User(scenario, programs, machine).play()


@seeds(range(1, 41), extended=(1, 2))
def test_simulated_cluster(scenario):
    programs = Programs(scenario)
    with simulated_machine(scenario.seed, programs, is_cluster=True) as machine:
        User(scenario, programs, machine).play()


@seeds((1, 2, 3, 43))
def test_processes_without_a_node(scenario, server):
    with serving() as provider:
        User(scenario, server.programs, StandaloneMachine(server, provider)).play()


@seeds((2, 11, 23, 44), extended=(2,))
def test_processes_on_a_node(scenario, server, tmp_path):
    with serving() as provider, deploy("node", tmp_path) as deployment:
        User(scenario, server.programs, NodeMachine(server, provider, deployment.home)).play()
