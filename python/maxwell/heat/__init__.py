"""Thermal control: temperature and price gossip, migration and evacuation.

The core does no I/O: `HeatNode.step(now_ms, input)` returns packets, timers and decisions.

A node moves a job only if a sampled peer is at least 2.72 times cheaper, counting the job's own
effect on that price.
"""
