"""A command that awaits jobs tells a repeated signal from the user's wish to stop waiting."""

import math
import signal

import pytest

from maxwell.cli import attach_stdio


@pytest.mark.parametrize(
    ("number", "notice_s", "keeps_waiting"),
    [
        (signal.SIGTERM, math.inf, True),
        (signal.SIGTERM, 0, False),
        (signal.SIGINT, math.inf, False),
    ],
)
def test_signal_that_timeout_sends_twice_counts_once(monkeypatch, number, notice_s, keeps_waiting):
    monkeypatch.setattr(attach_stdio, "_NOTICE_AFTER_S", notice_s)
    handler = attach_stdio.InterruptHandler()
    handler._on_signal(number, None)
    try:
        handler._on_signal(number, None)
    except KeyboardInterrupt:
        assert not keeps_waiting
    else:
        assert keeps_waiting
