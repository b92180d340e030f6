from contextlib import ExitStack, closing
from functools import cache

import pytest

from conformance.deployment import AMPLE_SUPPLY, deploy
from conformance.modes import MODES, ClusterMode, CommandMode, FleetMode, NodeMode
from support.provider import serving

LOCAL = {"command": CommandMode, "fleet": FleetMode}
REMOTE = {"node": NodeMode, "cluster": ClusterMode}


@pytest.fixture
def provider():
    with serving() as server:
        yield server


@pytest.fixture(scope="package")
def shared_deployment(tmp_path_factory):
    """Returns the node or the cluster that scenarios share, starting it on first use."""
    with ExitStack() as stack:
        yield cache(lambda kind: stack.enter_context(deploy(kind, tmp_path_factory.mktemp(kind))))


@pytest.fixture(params=MODES)
def mode_name(request):
    return request.param


@pytest.fixture
def mode(mode_name, tmp_path, provider, shared_deployment):
    if mode_name in LOCAL:
        yield LOCAL[mode_name](tmp_path, provider)
    else:
        with closing(REMOTE[mode_name](tmp_path, provider, shared_deployment(mode_name))) as remote:
            yield remote


@pytest.fixture
def private_mode(mode_name, tmp_path, tmp_path_factory, provider):
    """Creates the mode with its own daemons, for scenarios that configure or disrupt them."""

    def create(supply=AMPLE_SUPPLY):
        if mode_name in LOCAL:
            return LOCAL[mode_name](tmp_path, provider)
        root = tmp_path_factory.mktemp(mode_name)
        deployment = stack.enter_context(deploy(mode_name, root, supply))
        return stack.enter_context(closing(REMOTE[mode_name](tmp_path, provider, deployment)))

    with ExitStack() as stack:
        yield create
