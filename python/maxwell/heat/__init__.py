"""Thermal control: temperature and price gossip, migration and evacuation.

The core does no I/O: `HeatNode.step(now_ms, input)` returns packets, timers and decisions.
"""
