"""`maxwell guest report` submits each result at most once."""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

from maxwell.cli.commands import guest
from maxwell.client.guest import maxwell_guest
from maxwell.errors import NodeError

RESULTS = [str(number) for number in range(300)]


def report(monkeypatch, second_response: bytes):
    """Reports two requests' worth of results. Returns the outcome and the datagrams sent."""
    first = json.dumps({"submitted": 256, "earned_credits": 7, "claims": []}).encode()
    responses = iter([first, second_response])
    datagrams: list[bytes] = []
    monkeypatch.setenv("MAXWELL_GUEST", "mock")
    monkeypatch.setenv("MAXWELL_GUEST_API", "mock")
    monkeypatch.setattr(maxwell_guest, "_exchange", lambda _: b"\r\n\r\n" + next(responses))
    monkeypatch.setattr(guest, "_send_datagrams", lambda _, lines: datagrams.extend(lines))
    return CliRunner().invoke(guest.report, ["--json", *RESULTS]), datagrams


@pytest.mark.parametrize(("code", "resent"), [("no_reward", RESULTS[256:]), ("reward_closed", [])])
def test_submitted_results_are_counted_and_not_resent(monkeypatch, code, resent):
    error = json.dumps({"error": {"code": code, "message": "rejected"}})
    done, datagrams = report(monkeypatch, error.encode())
    assert [line.decode() for line in datagrams] == resent
    total = json.loads(done.output)
    assert (total["submitted"], total["earned_credits"]) == (256 + len(resent), 7)


def test_request_without_a_response_is_not_resent(monkeypatch):
    done, datagrams = report(monkeypatch, b"")
    assert isinstance(done.exception, NodeError)
    assert not datagrams
