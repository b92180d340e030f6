"""Client tests use the daemon's fixtures: a real API process with a fake engine."""

from node.conftest import child, served

__all__ = ["child", "served"]
