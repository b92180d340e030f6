"""The environment that a program gets from the gateway."""

from __future__ import annotations

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.shared.environment import without_keys
from support.gateway.harness import SoleGateway


def program_environment(environ, *, confined=False):
    gateway = SoleGateway(Purse(None, 1), has_socket=confined)
    try:
        return without_keys(environ) | gateway.start(environ | {"MAXWELL_TARIFF": "/nonexistent"})
    finally:
        gateway.close()
