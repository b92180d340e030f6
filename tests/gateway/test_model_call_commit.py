"""A model call is sent only after its reservation is committed, and is free if it never is."""

import json
from contextlib import closing
from http.client import HTTPConnection

import pytest

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.util.fdio import wait_readable
from support.gateway.harness import SoleGateway
from support.scripted.constant_usage import ConstantUsage

pytestmark = [pytest.mark.slow, pytest.mark.tier("ci")]

CALL = {"model": "gpt-4o-mini", "max_tokens": 500, "messages": [{"role": "user", "content": "hi"}]}


class FullDisk(PurseOwner):
    has_space = False

    def is_committed(self):
        return self.has_space


def poll_until(gateway, condition):
    gateway.process.poll()
    while not condition():
        wait_readable(gateway.process)
        gateway.process.poll()


@pytest.mark.parametrize("recovers", [True, False])
def test_call_waits_for_its_commit(recovers):
    disk, purse = FullDisk(), Purse(None, 10_000)
    with ConstantUsage() as provider, closing(SoleGateway(purse, owner=disk)) as gateway:
        gateway.start(provider.environ)
        with closing(HTTPConnection("127.0.0.1", gateway.port)) as client:
            headers = {"Authorization": f"Bearer {gateway.key}"}
            client.request("POST", "/openai/v1/chat/completions", json.dumps(CALL), headers)
            poll_until(gateway, lambda: gateway.in_flight)
            assert gateway.is_waiting
            if recovers:
                disk.has_space = True
                poll_until(gateway, gateway.bill)
                assert json.load(client.getresponse())["choices"]
    assert len(provider.seen) == recovers
    assert (purse.cost.spent, purse.reserved) == (450 * recovers, NOTHING)
