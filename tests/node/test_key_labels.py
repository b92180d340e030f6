"""The bill of a grant's key is split like a job's."""

import signal

import pytest

from support.node.key_node import chat, http, node, provider, target

pytestmark = [pytest.mark.native, pytest.mark.slow]
__all__ = ["http", "node", "provider"]


def test_split_spans_a_crash_of_the_node(node, http):
    env = node.owner.grant_env(node.grant())

    def call(name):
        options = target(env)
        options["headers"] |= {"x-maxwell-conversation": name, "x-litellm-tags": b"caf\xe9"}
        assert http.post(**options, json=chat()).status_code == 200

    call("a")
    call("b")
    node.down(signal.SIGKILL)
    node.up()
    call("a")
    status = node.status(env)
    key = node.owner.process(status.name)
    assert {one.name: one.calls for one in key.bill_by() if one.calls} == {"a": 2, "b": 1}
    # The crash may have lost the refund of a reservation, which the bill then still charges.
    tagged, *unlisted = key.bill_by("tags")
    assert tagged.name.startswith("caf")
    assert sum(one.cost_microusd for one in (tagged, *unlisted)) == status.models[0].cost_microusd
