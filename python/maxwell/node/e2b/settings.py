"""The operator's settings for the endpoint, which the engine passes to the API process."""

from __future__ import annotations

import msgspec


class E2bSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The limits that the endpoint applies itself. The engine applies those of grants."""

    hosts: tuple[str, ...] = ()
    """The hosts that a sandbox may connect to."""
    cores_max: int = 1
    allows_tenant_ports: bool = False
    allows_tenant_builds: bool = False
    is_quiet: bool = False
    is_private: bool = False
    """Whether the node serves one run, and so prepares only the templates that it uses."""
    tenant_disk_bytes: int = 0
    """The limit on one grant's templates, snapshots and cached steps."""
