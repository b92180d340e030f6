"""`maxwell restore`, see `maxwell.cli.commands.backup`."""

from __future__ import annotations

from maxwell.cli.commands.backup import restore as command

__all__ = ["command"]
