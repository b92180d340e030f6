"""Runs seeds on each kind of machine."""

import pytest

from support.conformance.deployment import deploy
from support.provider import serving
from support.scores.program_server import serving_programs
from support.scores.programs import Programs
from support.scores.real import NodeMachine, StandaloneMachine
from support.scores.scenario import draw
from support.scores.simulated import simulated_machine
from support.scores.transcript import note
from support.scores.user import User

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
