"""A real node that loses its cluster keeps to its share of a grant, and says why calls wait."""

from contextlib import ExitStack

import httpx
import pytest

from maxwell import connect_sync
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.records.api.models import NewGrant
from support.conformance.deployment import AMPLE_SUPPLY, Daemon
from support.conformance.steps import one_cent_call
from support.program import HANG_S, await_true

CENT = 10_000
IMPATIENT = {"user-agent": "test", "x-stainless-timeout": "2"}
"""The headers of a client whose timeout the gateway cannot restart."""


@pytest.mark.tier("ci")
def test_key_spends_half_of_its_grant_until_the_cluster_is_back(tmp_path, provider):
    def call(**headers):
        headers["authorization"] = f"Bearer {variables['OPENAI_API_KEY']}"
        url = variables["OPENAI_BASE_URL"] + "/chat/completions"
        return http.post(url, headers=headers, json=one_cent_call()[-1])

    with ExitStack() as stack:
        http = stack.enter_context(httpx.Client(timeout=HANG_S, trust_env=False))
        nats = stack.enter_context(LocalServer(tmp_path / "nats"))
        options = (*AMPLE_SUPPLY, "--join", nats.url, "--name", "a")
        daemon = Daemon(tmp_path / "a", *options, environ=provider.environ("openai"))
        daemon.start()
        stack.callback(daemon.stop)
        daemon.await_ready()
        daemon.await_members("a")
        node = stack.enter_context(connect_sync(daemon.state))
        variables = node.grant_env(node.make_grant(NewGrant(spend_max="0.2 USD")).token).variables
        assert call().is_success
        node.make_grant(NewGrant(spend_max="1 USD"))  # Waits for the ledger's replica.

        nats.kill()
        while (reply := call(**IMPATIENT)).is_success:
            pass
        assert reply.status_code == 429
        assert "the cluster to confirm" in reply.text
        assert "higher limit" not in reply.text
        assert 5 * CENT < provider.invoice.total_microusd <= CENT + 19 * CENT // 2

        nats.start()
        await_true("the grant is spent", lambda: call().status_code == 402)
        assert 18 * CENT < provider.invoice.total_microusd <= 20 * CENT
