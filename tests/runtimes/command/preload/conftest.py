import pytest

from support.conformance.deployment import deploy
from support.runtimes.command.preload.project import Project


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("node")) as deployment:
        yield deployment.home


@pytest.fixture
def project(daemon, tmp_path):
    return Project(tmp_path, daemon.state)
