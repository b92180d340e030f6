"""A call tells the scheduler how long its client can wait for the sake of better batches."""

import pytest

from maxwell.gateway.engine.scheduling.queued_call import QueuedCall
from support.gateway.session import session


@pytest.mark.parametrize(
    ("headers", "wait_max_s", "patience_s"),
    [
        ({"user-agent": "unknown"}, 3_600, 20),
        ({"user-agent": "unknown", "x-stainless-timeout": "8"}, 3_600, 2),
        ({"user-agent": "python-httpx/0.28"}, 3_600, 120),
        ({"user-agent": "python-httpx/0.28"}, 12, 3),
    ],
)
def test_patience_is_well_within_every_limit(monkeypatch, headers, wait_max_s, patience_s):
    found, assign = [], QueuedCall.assign

    def record(place, holder, demand, now_ns):
        assign(place, holder, demand, now_ns)
        found.append(place.due_ns - now_ns)

    monkeypatch.setattr(QueuedCall, "assign", record)
    with session(wait_max_s=wait_max_s) as s:
        s.http.headers.update(headers)
        assert s.call("chat").status_code == 200
    assert found == [patience_s * 10**9]
