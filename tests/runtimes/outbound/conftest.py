"""A loopback HTTP server that records requests and picks its behaviour by URL path."""

from __future__ import annotations

from support.runtimes.outbound.recording_server import server

__all__ = ["server"]
