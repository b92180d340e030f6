"""Hardware and network failure scenarios for `maxwell lab heat`."""

from __future__ import annotations

from typing import Final

import msgspec

from maxwell.errors import ConfigError, choices_hint


class Scenario(msgspec.Struct, frozen=True, kw_only=True):
    """The load and faults of one simulation. Times are simulated seconds."""

    name: str
    about: str
    utilisation: float = 0.65
    settle_s: int = 60  # The time of the fault.
    duration_s: int = 150
    fail_ratio: float = 0.01
    """Fraction of nodes whose fans fail at `settle_s`: the most loaded, and at least one."""
    fails: bool = True  # Whether any fan fails.
    loss: float = 0.01  # This and the next two are fractions of the packets.
    duplicate: float = 0.0
    reorder: float = 0.0
    dead_relays: float = 0.0  # The fraction of nodes that lose their network at `settle_s`.
    gossip_off: bool = False
    partition_s: tuple[int, int] | None = None
    liars: float = 0.0  # The fraction of nodes that falsely report being cool.
    supply_k: float = 0.0
    """Offset added to the supply air temperature for the whole run."""
    inlet_k: float = 0.0
    """Inlet temperature rise in 10 % of the racks, over two minutes from `settle_s`."""
    square_wave: bool = False
    chassis: int = 1  # The number of nodes that share their fans.
    surge: bool = False
    """Whether one node in every fourth chassis gains 50 % load at `settle_s`."""
    derate: float = 0.0
    """Fraction of its current draw that one rack's power feed loses at `settle_s`."""
    twin: bool = False
    """Whether to repeat the run without gossip for comparison."""


_ALL: Final = (
    Scenario(name="steady", about="no faults; measures migrations and load stability", fails=False,
             settle_s=120, duration_s=760),
    Scenario(name="fan-death", about="fans fail on the most loaded 1 % of nodes"),
    Scenario(name="fan-death-lossy", loss=0.30, duplicate=0.02, reorder=0.10, dead_relays=0.10,
             about="fan failures with 30 % loss, duplicates, reordering and 10 % failed relays"),
    Scenario(name="ten-percent", fail_ratio=0.10, about="fans fail on 10 % of nodes"),
    Scenario(name="overload", utilisation=0.90, supply_k=5.0,
             about="1 % of fans fail at 90 % load, with supply air 5 K too warm"),
    Scenario(name="partition", partition_s=(40, 260), duration_s=300,
             about="fans fail during a network partition of 220 s"),
    Scenario(name="gossip-off", gossip_off=True, about="all packets are lost; 1 % of fans fail"),
    Scenario(name="liars", liars=0.10,
             about="fans fail while 10 % of nodes falsely report being cool and accept all load"),
    Scenario(name="slow-inlet", fails=False, inlet_k=8.0, duration_s=300,
             about="the inlets of 10 % of the racks warm by 8 K in two minutes"),
    Scenario(name="square-wave", fails=False, square_wave=True, duration_s=300,
             about="a fifth of the processes switch between 40 and 160 % every 20 s"),
    Scenario(name="shared-fans", fails=False, chassis=4, surge=True, twin=True, duration_s=300,
             about="four nodes share each chassis's fans; one node in every fourth chassis surges"),
    Scenario(name="pdu-derate", fails=False, derate=0.30, twin=True, duration_s=240,
             about="one rack's power limit drops to 30 % below its current draw"),
)  # fmt: skip

SCENARIOS: Final[dict[str, Scenario]] = {scenario.name: scenario for scenario in _ALL}


def scenario_named(name: str) -> Scenario:
    """Looks up a scenario by name.

    Raises:
        ConfigError: MX1001 if the name is unknown.
    """
    scenario = SCENARIOS.get(name)
    if scenario is None:
        raise ConfigError(
            f"unknown scenario: {name!r}", code="MX1001", hint=choices_hint(name, SCENARIOS)
        )
    return scenario
