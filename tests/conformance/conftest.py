from contextlib import ExitStack, closing
from functools import cache

import pytest

from support.conformance.deployment import AMPLE_SUPPLY, deploy
from support.conformance.modes import MODES, ClusterMode, CommandMode, FleetMode, NodeMode
from support.conformance.vm_journal import JournalServer
from support.provider import serving

LOCAL = {"command": CommandMode, "fleet": FleetMode}
REMOTE = {"node": NodeMode, "cluster": ClusterMode}


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    items[:] = [item for item in items if not repeats_a_variant(item)]


def repeats_a_variant(item):
    """A VM is always confined, so `confine` changes nothing in one."""
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return parameters.get("is_vm") and parameters.get("confine")


@pytest.fixture
def is_vm():
    return False


@pytest.fixture
def vm_journal(is_vm, request, tmp_path):
    """Yields the server that receives the journals of VMs, or None for plain commands."""
    if not is_vm:
        yield None
        return
    request.getfixturevalue("vm_environment")
    with closing(JournalServer(tmp_path)) as server:
        yield server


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
def mode(mode_name, tmp_path, provider, shared_deployment, vm_journal):
    if mode_name in LOCAL:
        yield LOCAL[mode_name](tmp_path, provider, vm_journal)
    else:
        with closing(
            REMOTE[mode_name](tmp_path, provider, shared_deployment(mode_name), vm_journal)
        ) as remote:
            yield remote


@pytest.fixture
def private_mode(mode_name, tmp_path, tmp_path_factory, provider, vm_journal):
    """Creates the mode with its own daemons, for scenarios that configure or disrupt them."""

    def create(supply=AMPLE_SUPPLY, **settings):
        if mode_name in LOCAL:
            return LOCAL[mode_name](tmp_path, provider, vm_journal)
        root = tmp_path_factory.mktemp(mode_name)
        daemons = stack.enter_context(deploy(mode_name, root, supply, **settings))
        return stack.enter_context(
            closing(REMOTE[mode_name](tmp_path, provider, daemons, vm_journal))
        )

    with ExitStack() as stack:
        yield create
