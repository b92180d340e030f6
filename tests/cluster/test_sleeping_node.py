"""A node that sleeps to cool down also migrates jobs that draw little power."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import Any, cast

from msgspec.structs import replace

from maxwell.cluster.core.config import ClusterConfig
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.jobs.thermal_migration import ThermalMigration
from maxwell.heat.settings_scaling import UNIT_MW
from support.heat.controller_cluster import make_controller


def hot_node(*frozen: str) -> Any:
    """Returns the parts of node a that thermal migration uses. Only node b has spare power."""
    core = Reconciler("a", "id-a", rng=Random(1))
    core.leases.epoch = 1
    for name, room_mw in (("a", 0), ("b", 1_000_000)):
        row = replace(core.metrics, name=name, id=f"id-{name}", epoch=1, headroom_mw=room_mw)
        core.on_node_update(row, 1, 0)
    jobs = SimpleNamespace(is_frozen=frozen.__contains__)
    rows = SimpleNamespace(wake=lambda: None)
    return SimpleNamespace(reconciler=core, local_jobs=jobs, now_ms=int, rows=rows)


def test_low_power_job_migrates_off_sleeping_node() -> None:
    home = hot_node("frozen")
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


def test_gpu_power_does_not_count_as_cpu_heat() -> None:
    home, controller = hot_node(), make_controller()
    core = home.reconciler
    core.has_lease = lambda _: True
    row = JobRow(name="job", id="ab" * 16, home="a", work="{}", state="running", gpus=1)
    core.on_job_update("job", replace(row, node="a", fence=1), 10, 0)
    core.adopt("job", row.id, 1)
    core.on_started("job", 1, 1)
    migration: Any = ThermalMigration(
        home, ClusterConfig(url="", idle_mw=2_000), cast("Any", None), key=bytes(32)
    )
    migration._controller, migration._power_mw = controller, 7_000
    migration._update_controller({"job": 305_000})
    assert controller.core.host.load_w() * UNIT_MW == 5_000
