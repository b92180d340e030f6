"""A deterministic NATS server with JetStream and fault injection, and its client.

`test_nats_contract.py` checks it against a real server.
"""

from support.simulation.nats.server import NatsServer

__all__ = ["NatsServer"]
