"""The `maxwell up` daemon and its clients.

`server` runs the engine loop. A separate API process serves HTTP and forwards requests to the
engine over a socket pair. The synchronous and asyncio clients use that HTTP API.
"""
