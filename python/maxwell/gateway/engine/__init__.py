"""The part of the gateway that runs in the engine's process and holds the funds.

`funds` reserves costs, `scheduling` auctions turns at rate limits, `supervision` runs the workers,
and `bypass` finds and withholds the ways around the gateway. `call_state` has a call's phases. If a
worker crashes, its `SENT` calls are charged their reservations, and the others cost nothing.
"""
