"""Configures logging to stderr from the verbosity options."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from maxwell.cli.options.output_flags import Settings


def start_logging(settings: Settings) -> None:
    """Logs to stderr at WARNING, or INFO with `-v`, DEBUG with `-vv`, ERROR with `-q`."""
    import logging

    level = (logging.WARNING, logging.INFO, logging.DEBUG)[min(settings.verbose, 2)]
    if settings.quiet:
        level = logging.ERROR
    logging.basicConfig(format="%(levelname)s %(name)s: %(message)s", level=logging.WARNING)
    logging.getLogger("maxwell").setLevel(level)
