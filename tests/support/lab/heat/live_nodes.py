"""Runs `maxwell heat node` over real UDP sockets."""

from __future__ import annotations

from typing import Any

from maxwell.lab.heat.demo_node import LiveConfig, LiveNode

KEY = bytes(range(32))


def live(number: int, ports: list[int], **more: Any) -> LiveNode:
    seeds = tuple(("127.0.0.1", p) for p in ports[:2])
    config = LiveConfig(
        bind=("127.0.0.1", ports[number]), cluster_key=KEY, identity=bytes([number + 1]) * 32,
        seeds=seeds, nodes=len(ports), **more,
    )  # fmt: skip
    return LiveNode(config)
