"""A node's cluster settings, passed from the engine to the API process."""

from __future__ import annotations

import msgspec

from maxwell.config.schema import HeatConfig


class ClusterConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A node's cluster configuration."""

    url: str
    name: str = ""
    """The node name; derived from the hostname if empty."""
    state: str = ""
    """The node's state directory."""
    env_key_file: str = ""
    """The file with the keys that encrypt jobs' environment variables."""
    bundle: str = ""
    """The directory from `maxwell cluster init`, if the node joins with one."""
    may_mount: bool = False
    """Whether the node has a mount namespace of its own."""
    idle_mw: int = 0
    """The node's idle power draw."""
    full_mw: int = 0
    """The node's power draw with all cores busy."""
    heat: HeatConfig | None = None
    """Thermal configuration, if the node has a sensor."""
