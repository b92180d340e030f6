"""Client tests use the daemon's fixtures: a real API process with a fake engine."""

from support.node.api_fixtures import child, served

__all__ = ["child", "served"]
