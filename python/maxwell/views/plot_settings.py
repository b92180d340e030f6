"""Keeps a host program's Matplotlib settings out of Maxwell's plots."""

# The arguments of `rc_context` are only partly typed.
# pyright: reportUnknownMemberType=false

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, cast

import matplotlib as mpl

if TYPE_CHECKING:
    from collections.abc import Generator

_LOCK: Final = threading.Lock()
"""The settings are global, and several threads can save runs."""


@contextmanager
def default_plot_settings() -> Generator[None]:
    """Suspends the settings of a notebook, of which `text.usetex` could make a plot fail."""
    defaults = cast("dict[Any, Any]", mpl.rcParamsDefault)
    with _LOCK, mpl.rc_context({key: defaults[key] for key in defaults if key != "backend"}):
        yield
