"""Runs seeds on each kind of machine."""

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

pytestmark = pytest.mark.slow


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


@pytest.mark.tier("test", cases=["1"])
@pytest.mark.tier("ci", cases=["2", "3", "4", "43"])
@pytest.mark.parametrize("seed", range(1, 501))
def test_simulated_node(scenario):
    programs = Programs(scenario)
    with simulated_machine(scenario.seed, programs) as machine:
        User(scenario, programs, machine).play()


@pytest.mark.tier("ci", cases=["1"])
@pytest.mark.parametrize("seed", range(1, 41))
def test_simulated_cluster(scenario):
    programs = Programs(scenario)
    with simulated_machine(scenario.seed, programs, is_cluster=True) as machine:
        User(scenario, programs, machine).play()


@pytest.mark.parametrize("seed", [1, 2, 3, 43])
def test_processes_without_a_node(scenario, server):
    with serving() as provider:
        User(scenario, server.programs, StandaloneMachine(server, provider)).play()


@pytest.mark.parametrize("seed", [2, 11, 23, 44])
def test_processes_on_a_node(scenario, server, tmp_path):
    with serving() as provider, deploy("node", tmp_path) as deployment:
        User(scenario, server.programs, NodeMachine(server, provider, deployment.home)).play()
