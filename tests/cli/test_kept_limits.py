"""A node that restarts without `--budget` or `--power` keeps the limit."""

import pytest

from maxwell import connect_sync
from support.node_process import NodeProcess

pytestmark = pytest.mark.slow


def power_cap_mw(state, *options):
    process = NodeProcess(state, "--no-web-ui", "--cells", 1, *options)
    process.start()
    try:
        process.await_ready()
        with connect_sync(state) as node:
            return node.info().power_cap_mw
    finally:
        process.stop()


def test_limit_lasts_until_it_is_changed_or_removed(tmp_path):
    state = tmp_path / "node"
    default_mw = power_cap_mw(state)
    assert default_mw
    assert power_cap_mw(state, "--budget", "1kJ") is power_cap_mw(state) is None
    assert power_cap_mw(state, "--power", "999W") == power_cap_mw(state) == 999_000
    assert power_cap_mw(state, "--power", "unlimited") == power_cap_mw(state) == default_mw
