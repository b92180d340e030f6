"""The NATS configuration that the manual gives."""

from __future__ import annotations

import json

from maxwell.cluster.transport.permissions import node_permissions


def documented_config() -> str:
    """Returns NATS users with the output of `maxwell cluster permissions`."""
    users = [
        {"user": name, "password": "secret", "permissions": node_permissions(name)}
        for name in ("box-1", "box-2", "box-3")
    ]
    return f"authorization {{ users: {json.dumps(users, indent=2)} }}"
