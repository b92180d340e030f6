"""The HTTP API through which a Linux command acts on itself; see docs/reference/guest-api.md.

A request runs in the engine's loop as an `Operation`: a generator that yields while it waits, as
for a cell to withdraw credits, and returns the response's JSON or raises `ApiError`.
"""
