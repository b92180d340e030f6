"""Shows the progress of a batch that the user is waiting for."""

from __future__ import annotations

import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from maxwell.cli.ui.console import LIVE_SCREENS, SCREEN_LOCK, print_note, stderr_console
from maxwell.cli.ui.terminal_redraw import Screen
from maxwell.client import requests
from maxwell.client.sync import SyncNode
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.cli.options.output_flags import Settings

REDRAW_INTERVAL_S: Final = 1.0
FIRST_LINE_S: Final = 5.0
LINE_INTERVAL_MAX_S: Final = 60.0
"""Without a terminal, the interval between lines doubles up to this."""


@contextmanager
def show_batch_progress(node: SyncNode, name: str, settings: Settings) -> Generator[None]:
    """Reports progress on stderr until the block ends. Shows nothing for a single job."""
    done = threading.Event()
    screens: list[Screen] = []

    def poll() -> None:
        if done.wait(REDRAW_INTERVAL_S):  # A short wait imports nothing more.
            return
        from maxwell.batch.views.explanation import progress_line

        console = stderr_console()
        redraws = console.is_terminal and not console.is_dumb_terminal
        interval_s = 0.0 if redraws else FIRST_LINE_S
        with SyncNode(node.address) as client:
            while not done.wait(interval_s):
                interval_s = (
                    REDRAW_INTERVAL_S if redraws else min(2 * interval_s, LINE_INTERVAL_MAX_S)
                )
                with suppress(MaxwellError, OSError):  # The main thread reports failures.
                    status = client.ask(requests.process(name))
                    with SCREEN_LOCK:
                        if done.is_set() or not status.batch or status.outcome:
                            return
                        if not redraws:
                            print_note(f"maxwell: {progress_line(status)}")
                            continue
                        if not screens:
                            screens.append(Screen(console))
                            LIVE_SCREENS.extend(screens)
                        screens[0].draw(progress_line(status))

    if settings.progress and not settings.quiet:
        threading.Thread(target=poll, daemon=True).start()
    try:
        yield
    finally:
        with SCREEN_LOCK:
            done.set()
            for screen in screens:
                screen.clear()
                LIVE_SCREENS.remove(screen)
