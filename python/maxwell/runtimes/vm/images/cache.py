"""Keeps images within `--image-cache-max`, by evicting cached files or by waiting.

All state is in files and their locks, so processes can share the store, and any may be killed.
"""

from __future__ import annotations

import logging
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.images.cache_limit import limit_bytes
from maxwell.runtimes.vm.images.cache_survey import Survey
from maxwell.runtimes.vm.images.staging import Notice, locked, translate_os_errors
from maxwell.units import format_bytes

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.runtimes.vm.spec import Progress

POLL_S: Final = 1
_LOCK: Final = "image-cache"
_log = logging.getLogger(__name__)
_logged: set[str] = set()


@contextmanager
def room_for_image(size_bytes: int, progress: Progress, *, is_build: bool) -> Generator[None]:
    """Waits until an image fits, and keeps the room while the caller stores and holds it.

    If waiting cannot help, the image exceeds the limit, with a warning. `progress` is called at
    every poll, and may raise an error to end the wait.
    """
    while True:
        with locked(_LOCK):
            with locked("images"):
                survey = Survey()
                room_bytes = _room_bytes(survey) - size_bytes
                _evict(survey, room_bytes)
            # Pulls must not take all the room that unfinished builds need for their results.
            fits = room_bytes >= (0 if is_build else survey.building_bytes)
            limit = f"--image-cache-max ({format_bytes(limit_bytes())})"
            if fits or not survey.expects_room(is_build=is_build):
                if room_bytes < 0:
                    text = f"images exceed {limit}, because none can be evicted; raise the limit"
                    progress(Notice(_log_once(text), text))
                yield
                return
        cause = f"running tasks, whose images fill {limit}"
        progress(Notice(_log_once(f"waiting for {cause}"), f"its image has to wait for {cause}"))
        time.sleep(POLL_S)


def make_room_for_snapshot(size_bytes: int) -> bool:
    """Evicts files so that a boot snapshot fits. If it cannot fit, evicts none."""
    with locked(_LOCK), locked("images"):
        survey = Survey()
        room_bytes = _room_bytes(survey) - size_bytes
        if room_bytes < sum(entry.size_bytes for entry in survey.entries if entry.is_wanted):
            return False
        _evict(survey, room_bytes)
        return True


def trim_cache() -> None:
    """Evicts files until the store is within the limit, or none is left that can go."""
    with translate_os_errors("evict images"), locked(_LOCK), locked("images"):
        survey = Survey()
        _evict(survey, _room_bytes(survey))


def _room_bytes(survey: Survey) -> int:
    """Returns the space for evictable files, which may be negative."""
    limit = limit_bytes()
    if survey.kept_bytes >= limit:  # Otherwise such a store would run one task at a time.
        _log_once(
            f"the images that are never evicted exceed --image-cache-max ({format_bytes(limit)}), "
            "so it limits only the cached ones; raise it, or run `maxwell image rm`"
        )
        limit += survey.kept_bytes
    return limit - survey.fixed_bytes


def _evict(survey: Survey, room_bytes: int) -> None:
    excess_bytes = sum(entry.size_bytes for entry in survey.entries) - room_bytes
    for entry in survey.entries:
        if excess_bytes <= 0:
            return
        entry.evict()
        excess_bytes -= entry.size_bytes


def _log_once(text: str) -> str:
    if text not in _logged:
        _logged.add(text)
        _log.warning("%s", text)
    return text
