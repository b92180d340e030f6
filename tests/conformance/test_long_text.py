"""Long arguments and reasons leave a node's API working."""

import pytest

from maxwell import connect_sync
from maxwell.errors import MaxwellError
from support.conformance.job import toml_table
from support.conformance.modes import DAEMON_MODES

pytestmark = pytest.mark.parametrize("kind", DAEMON_MODES)

ARGUMENT = "'" * 60_000
"""Shell quoting makes it five times as long."""


def test_batch_with_a_long_command_line_can_be_listed(kind, shared_deployment, tmp_path):
    """The complete statuses of these 12 jobs would take 69 MB."""
    deployment = shared_deployment(kind)
    with connect_sync(deployment.home.state) as node:
        command = ["true", *[ARGUMENT] * 16]
        batch = node.submit(command, cwd=tmp_path, count=12, parallel=4, funds="1kJ")
        assert batch.wait().batch.succeeded == 12
    for daemon in deployment.daemons:
        with connect_sync(daemon.state) as node:
            listed = [p for p in node.processes(ended=True) if p.name.startswith(batch.name)]
        assert len(listed) == 13
        assert {(p.what[:8], p.what[-1]) for p in listed} == {("true '''", "…")}


@pytest.mark.parametrize("is_portable", [False, True])
def test_long_reason_is_abridged(kind, shared_deployment, tmp_path, is_portable):
    deployment = shared_deployment(kind)
    command = ["sh", "-c", "exec sleep 600", "x" * 40_000]
    with connect_sync(deployment.home.state) as home, connect_sync(deployment.worker.state) as away:
        job = home.submit(command, cwd=tmp_path, carry=is_portable, funds="1kJ")
        (home if is_portable else away).process(job.name).kill("y" * 3_000_000)
        status = job.wait()
        assert (status.what, status.reason) == (" ".join(command), "y" * 4_093 + "…")
        assert len(job.why()) < 20_000


def test_copies_that_are_too_large_together_are_rejected(kind, shared_deployment, tmp_path):
    keys = {"name": "copy", "command": ["true", ARGUMENT, ARGUMENT], "count": 1_024, "funds": "1J"}
    (tmp_path / "fleet.toml").write_text(toml_table("[[process]]", keys))
    with connect_sync(shared_deployment(kind).home.state) as node:
        with pytest.raises(MaxwellError, match="exceed 64 MiB") as raised:
            node.submit_fleet(tmp_path / "fleet.toml")
        assert raised.value.code == "MX1006"
