"""The places in which a job runs besides a Wasm cell: Linux commands and microVMs.

A sandbox's network services import this package under `python -I -S`, so it imports nothing.
"""
