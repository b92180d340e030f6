"""Thermal control: temperature and price gossip, migration and evacuation.

The core does no I/O: `HeatNode`'s `on_packet`, `on_timer` and `on_reading` take the time and an
input, and add packets, timers and decisions to its `out`.

A hotter node charges more for energy as it nears its temperature limit, the *trip point*. `ln_`
values are ln(price / cost). A real node moves a job only if a sampled peer is at least e times
cheaper, counting the job's own effect on that price. Nodes gossip signed thermal reports
(*entries*), and each keeps some in its *view*. A *deal* is a reservation of a peer's spare power.
"""
