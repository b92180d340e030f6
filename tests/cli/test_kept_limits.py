"""A node that restarts without `--budget`, `--power` or `--model-power` keeps the limit."""

import pytest

from maxwell import connect_sync
from maxwell.cli.kept_limits import with_kept_limits
from maxwell.config import NodeConfig
from support.node_process import NodeProcess

pytestmark = pytest.mark.slow


def test_model_power_lasts_whatever_the_other_limit_does(tmp_path):
    def started(given=(), **limits):
        node = with_kept_limits(NodeConfig(cells=1, **limits), tmp_path, given)
        return node.budget_uj, node.model_power_mw

    assert started(["model_power"], model_power_mw=5) == started() == (None, 5)
    assert started(["budget"], budget_uj=7) == started() == (7, 5)
    assert started(model_power_mw=6) == (7, 6)  # From the configuration file.
    assert started(["model_power"]) == started() == (7, None)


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
    assert power_cap_mw(state, "--model-power", "unlimited") == 999_000
    assert power_cap_mw(state, "--power", "unlimited") == power_cap_mw(state) == default_mw
