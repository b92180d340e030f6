"""Thermal control: temperature and price gossip, migration and evacuation.

The core does no I/O: `HeatNode`'s `on_packet`, `on_timer` and `on_reading` take the time and an
input, and add packets, timers and decisions to its `out`.

A node moves a job only if a sampled peer is at least 2.72 times cheaper, counting the job's own
effect on that price.
"""
