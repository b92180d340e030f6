"""A node that sleeps to cool down also migrates jobs that draw little power."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from msgspec.structs import replace

from cluster.fake_member import FakeMember
from maxwell.cluster.core.config import ClusterConfig
from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.jobs.thermal_migration import ThermalMigration


def test_low_power_job_migrates_off_sleeping_node() -> None:
    home = cast("Any", FakeMember())
    home.local_jobs = SimpleNamespace(is_frozen=lambda name: name == "frozen")
    home.wake = lambda: None
    core = home.reconciler
    core.on_node_update(replace(core.nodes["a"], heat="asleep"), 2, 0)
    for number, (name, restart) in enumerate(
        [("light", "lost"), ("frozen", "lost"), ("once", "never")]
    ):
        row = JobRow(name=name, id=name, home="a", work="{}", restart=restart, state="running")
        core.on_job_update(name, replace(row, node="a", fence=1), 10 + number, 0)
        core.adopt(name, name, 1)
        core.on_started(name, 1, number + 1)
    ThermalMigration(
        home, ClusterConfig(url=""), cast("Any", None), key=bytes(32)
    ).migrate_remaining()
    assert {name: guest.target for name, guest in core.attempts.items()} == {
        "light": "b",
        "frozen": "",
        "once": "",
    }
