"""A reply that the program's own maximum has cut is told apart from one that a limit has cut."""

import pytest

from support.gateway.session import APIS, session

GENERATING = [api for api, (*_, limit_key) in APIS.items() if limit_key and api != "ollama-v1"]
"""Ollama ignores the `max_completion_tokens` that a session sends to its OpenAI endpoint."""


def cuts(s):
    return [(record.reached_own_max, record.truncated) for record in s.records()]


@pytest.mark.parametrize("stream", [False, True])
def test_every_protocol_reports_a_cut_at_the_requested_maximum(stream):
    with session(5_000_000, output_tokens=100) as s:
        for api in GENERATING:
            for maximum in (50, 200):
                assert s.call(api, maximum=maximum, stream=stream).status_code == 200
    assert cuts(s) == [(True, False), (False, False)] * len(GENERATING)


@pytest.mark.parametrize("stream", [False, True])
def test_cut_is_reported_without_usage(stream):
    with session(omit_usage=True) as s:
        s.call("chat", maximum=50, stream=stream)
    assert cuts(s) == [(True, False)]


def test_maximum_that_a_limit_has_lowered_is_not_the_programs():
    with session(20_000, output_tokens=9_000) as s:
        s.call("chat", maximum=8_000)
    assert cuts(s) == [(False, True)]
