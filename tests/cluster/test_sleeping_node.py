"""A node that sleeps to cool down also migrates jobs that draw little power."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from msgspec.structs import replace

from cluster.home import Home
from maxwell.cluster.heat import Heat
from maxwell.cluster.member import Joined
from maxwell.cluster.rows import JobRow


def test_what_draws_little_leaves_a_node_that_sleeps() -> None:
    home = cast("Any", Home())
    home.guests = SimpleNamespace(is_frozen=lambda name: name == "frozen")
    home.wake = lambda: None
    core = home.core
    core.saw_node(replace(core.nodes["a"], heat="asleep"), 2, 0)
    for number, (name, restart) in enumerate(
        [("light", "lost"), ("frozen", "lost"), ("once", "never")]
    ):
        row = JobRow(name=name, id=name, home="a", work="{}", restart=restart, state="running")
        core.saw_job(name, replace(row, node="a", fence=1), 10 + number, 0)
        core.adopt(name, name, 1)
        core.began(name, 1, number + 1)
    Heat(home, Joined(url=""), cast("Any", None), key=bytes(32)).send_rest()
    assert {name: guest.target for name, guest in core.guests.items()} == {
        "light": "b",
        "frozen": "",
        "once": "",
    }
